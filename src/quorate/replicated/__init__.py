"""A user's object, with a copy in each process: ``client.replicated("stock", Stock)``.

Commands are stored as keys, and their revisions order them. Each replica watches these keys and applies them. So the
nodes know nothing of objects, and run no code of users. Read the files in this order::

    replica.py     Replica, the public class
    machine.py     the decorator `command`, and a user's class as a state machine of bytes
    typed.py       the same for a class with commands; it needs msgspec
    classes.py     chooses between these two
    codec.py       the encoding of fields and arguments
    mistakes.py    what the definition of a class shows, such as a field without an annotation
    class_attributes.py  refuses commands that keep data in a class
    usage.py       whether commands use an attribute that is not a field; `bytecode.py` reads their code
    unknown.py     keeps the stored values for which the class has no field
    records.py     the stored format
    storage.py     the reads and transactions on the keys of an object
    sender.py      gathers this process's commands into entries of the log
    follower.py    loads the object and applies its log
    snapshots.py   decides who writes a snapshot and when
    holds.py       tells operators why snapshots are held back
    audit.py       compares the state with the snapshots of others, and corrects it
    listener.py    calls a callback after changes
    hosts.py       what differs between threads and asyncio
    _gate.pyx      keeps reads and commands apart

Importing this package loads none of them. `values/comparison.py` finds what decoding has changed, and how two replicas
differ.
"""
