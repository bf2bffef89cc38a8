"""TCP between simulated processes. Bytes arrive in order, unless the connection breaks and loses those in transit.

The kernel of a frozen process still accepts and holds connections. That of a dead process refuses and resets them. A
dead or isolated machine does not answer at all.
"""

import asyncio
import collections
import functools
from socket import SO_KEEPALIVE, SOL_SOCKET

RETRANSMIT_SECONDS = 0.2
"""The interval between attempts to deliver data across a network partition."""
KEEPALIVE_SECONDS = 3
"""After this time without an answer from the other machine, a connection with ``SO_KEEPALIVE`` breaks."""


class Network:
    """The listening ports and the open connections of all simulated processes."""

    def __init__(self, world, latency):
        self.world = world
        self.latency = latency
        self.frames = collections.defaultdict(list)
        """By sender and receiver, when each frame was sent and when it has arrived."""
        self.listeners = {}
        self.sockets = {}

    def attach(self, process):
        """Give a process's event loop the methods for opening and accepting simulated connections."""
        process.loop.network = self
        process.loop.create_connection = functools.partial(self._connect, process)
        process.loop.connect_accepted_socket = _accept
        process.on_death.append(lambda is_noticed: is_noticed and self.reset(process))

    async def _connect(self, process, new_protocol, host, port, ssl=None):
        listener = self.listeners.get(host)
        await asyncio.sleep(process.latency(self.latency))
        while listener is not None and not self.gets_answer(process, listener.process):
            await asyncio.sleep(1.0)
        if listener is None or not listener.is_open or listener.process.is_dead:
            raise ConnectionRefusedError(f"nothing listens at {host}:{port}")
        client_end, server_end = Socket(self, process), Socket(self, listener.process)
        client_end.other, server_end.other = server_end, client_end
        client_end.start(new_protocol())
        listener.process.loop.call_soon(listener.accept, server_end)

    def longest_delay(self, sender, receiver, begin, end):
        """Return the longest time that a frame has taken, among those on their way between ``begin`` and ``end``."""
        frames = self.frames[sender, receiver]
        return max((until - since for since, until in frames if since <= end and until >= begin), default=0.0)

    def is_linked(self, first, second):
        return self.world.now >= max(first.isolated_until, second.isolated_until)

    def gets_answer(self, process, other):
        """Return whether the kernel of another process answers."""
        return self.is_linked(process, other) and not other.is_machine_dead

    def reset(self, process):
        """Break all connections of a process. The frames on their way are lost, in both directions."""
        for socket in [socket for socket in self.sockets if socket.process is process]:
            socket.abort()


async def _accept(new_protocol, socket, ssl=None):
    socket.start(new_protocol())


class Socket(asyncio.Transport):
    """One end of a connection. It also stands in for ``Visitor``, Quorate's wrapper of a newly accepted socket."""

    is_stranger = True
    """Part of ``Visitor``: whether the listener still awaits this connection's greeting. Always true here."""

    def __init__(self, network, process):
        super().__init__()
        self.process = process
        self.other = None
        self.socket = self
        self._network = network
        self._protocol = None
        self._incoming = collections.deque()
        """The chunks in transit to this end, each with its arrival time. A chunk of None means the peer has closed."""
        self._is_open = self._is_reading = True
        network.sockets[self] = None

    @property
    def peer(self):
        return self.other.process.name

    def get_extra_info(self, name, default=None):
        return {"peername": self.peer, "socket": self}.get(name, default)

    def setsockopt(self, level, option, value):
        if (level, option) == (SOL_SOCKET, SO_KEEPALIVE) and value:
            self._network.world.after(1.0, self._keep_alive, 0)

    def _keep_alive(self, missed):
        if self._is_open and not self.process.is_dead:
            missed = 0 if self._network.gets_answer(self.process, self.other.process) else missed + 1
            if missed < KEEPALIVE_SECONDS:
                self._network.world.after(1.0, self._keep_alive, missed)
            else:
                self.abort()

    def start(self, protocol):
        self._protocol = protocol
        protocol.connection_made(self)
        self.process.loop.call_soon(self._read if self._is_open else functools.partial(protocol.connection_lost, None))

    # Sending

    def write(self, data):
        if self._is_open and not self.process.is_dead:
            self._send(bytes(data))

    def _send(self, data):
        other, world = self.other, self._network.world
        arrives_at = world.now + max(end.process.latency(self._network.latency) for end in (self, other))
        self._network.frames[self.process, other.process].append((world.now, arrives_at))
        other._incoming.append((arrives_at, data))
        world.at(arrives_at, other.process.loop.call_soon, other._read)

    def get_write_buffer_size(self):
        return 0

    def close(self):
        if self._is_open:
            self._send(None)
            self._end()

    hang_up = close

    def abort(self):
        if self._is_open:
            self.other._incoming.clear()
        self.close()

    def _end(self):
        self._is_open = False
        del self._network.sockets[self]
        if self._protocol is not None:
            self.process.loop.call_soon(self._protocol.connection_lost, None)

    # Receiving

    def pause_reading(self):
        self._is_reading = False

    def resume_reading(self):
        self._is_reading = True
        self.process.loop.call_soon(self._read)

    def _read(self):
        incoming, network = self._incoming, self._network
        while incoming and self._is_open and self._is_reading and self._protocol is not None:
            if incoming[0][0] > network.world.now:
                return
            if not network.is_linked(self.process, self.other.process):
                self.process.loop.call_later(RETRANSMIT_SECONDS, self._read)
                return
            arrived_at, data = incoming.popleft()
            if data is None:
                self._end()
                return
            buffer = memoryview(self._protocol.get_buffer(len(data)))
            size = min(len(buffer), len(data))
            buffer[:size] = data[:size]
            if size < len(data):
                incoming.appendleft((arrived_at, data[size:]))
            self._protocol.buffer_updated(size)


class Listener:
    """Takes the place of the server's listener, which accepts real sockets."""

    def __init__(self, accept, log_refusal):
        self.accept = accept
        self.process = asyncio.get_running_loop().process
        self.is_open = True

    async def start(self, host, port):
        self.process.loop.network.listeners[host] = self
        return port

    def close(self):
        self.is_open, self.process.port_closed_at = False, self.process.world.now

    def admit(self, visitor):
        pass

    release = admit
