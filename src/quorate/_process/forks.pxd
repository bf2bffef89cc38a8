cdef int own_pid  # getpid() without the system call; in a child, it is right before any hook or finalizer runs
