"""Secrets and grants as Python holds them, and a blocking encrypted connection, for use before a native thread runs.

csrc/tls.h has the encryption, csrc/secret.h the format of the file.
"""

LIBRARY_VARIABLE = "QUORATE_LIBSSL"
REFUSED = (
    "the node rejected the secret: it was replaced, or belongs to another cluster; use the current file, or "
    "request a new grant"
)
PLAIN = "the node has no secret: start it with --secret FILE, or connect without one"


def libraries():
    """Return where OpenSSL may be, in the order in which the paths are tried: first the library that Python itself uses."""
    spec = find_spec("_ssl")
    used_by_python = [spec.origin] if spec is not None and spec.has_location else []
    configured = os.environ.get(LIBRARY_VARIABLE)
    return [
        *([configured] if configured else []), *used_by_python, "libssl.so.3", "libssl.so.1.1",
        "/opt/homebrew/opt/openssl@3/lib/libssl.3.dylib", "/usr/local/opt/openssl@3/lib/libssl.3.dylib",
    ]


@cython.final
cdef class Secret:
    """The file with the secret of a cluster, or with a grant. Raises ConfigError if it cannot be used."""

    def __cinit__(self, path):
        cdef const char *names[8]
        cdef char error[TLS_WRONG_MAX]
        cdef int reason = 0
        self.path = os.path.abspath(os.path.expanduser(os.fspath(path)))
        encoded_path = os.fsencode(self.path)
        encoded_libraries = [os.fsencode(name) for name in libraries()]
        for i in range(len(encoded_libraries)):
            names[i] = encoded_libraries[i]
        names[len(encoded_libraries)] = NULL
        self.native = tls_secret_open(encoded_path, names, error, &reason)
        if self.native != NULL:
            return
        description = error.decode(errors="replace")
        if reason == TLS_BROKEN:
            raise ConfigError(
                f"cannot use a secret without OpenSSL: {description}. Install it (Debian, Ubuntu: libssl3; Fedora, RHEL: "
                f"openssl-libs; Alpine: libssl3; macOS: brew install openssl@3), or set {LIBRARY_VARIABLE} to the path of "
                "the library"
            )
        raise ConfigError(f"cannot use the secret {self.path}: {description}")

    def __dealloc__(self):
        tls_secret_release(self.native)

    def again(self):
        """Return the secret that the file has now. Raises ConfigError if it cannot be used."""
        cdef Secret secret
        cdef char error[TLS_WRONG_MAX]
        cdef tls_secret *native = tls_secret_again(self.native, error)
        if native == NULL:
            raise ConfigError(f"cannot use the secret {self.path}: {error.decode(errors='replace')}")
        secret = Secret.__new__(Secret, self.path)
        tls_secret_release(secret.native)
        secret.native = native
        return secret

    @property
    def is_cluster(self) -> bool:
        """Whether this is the secret of a cluster, and not a grant."""
        return tls_secret_file(self.native).line[0].identity == NULL

    @property
    def lines(self):
        """For each line: the id of the cluster's key, and the identity of the grant or None."""
        cdef const secret_file *file = tls_secret_file(self.native)
        return [
            (tls_secret_key_id(self.native, i).decode(),
             None if file.line[i].identity == NULL else file.line[i].identity[:file.line[i].identity_length].decode())
            for i in range(file.lines)
        ]

    @property
    def refused(self):
        """The names of the grants that the file revokes."""
        cdef const secret_file *file = tls_secret_file(self.native)
        return [
            (file.text + file.refuse[i].at)[:file.refuse[i].length].decode(errors="replace") for i in range(file.refused)
        ]

    @property
    def name(self):
        """The name of the grant; None for the secret of a cluster."""
        identity = self.lines[0][1]
        return None if identity is None else identity.split(" ")[3]

    def derive(self, bytes identity not None):
        """Return the key of an identity, from the first line of a cluster's secret."""
        cdef uint8_t key[32]
        if not self.is_cluster:
            raise ConfigError(f"{self.path} contains a grant, which cannot create other grants; use the secret of "
                              "the cluster")
        tls_derive(self.native, 0, <const char *> identity, len(identity), key)
        return (<const char *> key)[:32]


@cython.final
cdef class Channel:
    """An encrypted connection over a connected socket, which stays the caller's. It blocks, up to a deadline."""

    cdef tls *connection
    cdef object socket

    def __cinit__(self, Secret secret not None, socket):
        socket.setblocking(False)
        self.socket = socket
        self.connection = tls_connect(secret.native, socket.fileno(), NULL, 0)
        if self.connection == NULL:
            raise MemoryError

    def __dealloc__(self):
        tls_free(self.connection)

    cdef int wait(self, double deadline) except -1:
        seconds = deadline - time.monotonic()
        if seconds <= 0 or not wait_readable([self.socket], seconds):
            raise TimeoutError("no answer within the timeout")
        return 0

    cdef object error(self, int64_t result):
        if result == -TLS_REFUSED:
            return AccessDenied(REFUSED)
        if result == -TLS_PLAIN:
            return ConfigError(PLAIN)
        if result == -TLS_BROKEN:
            return ConfigError("invalid TLS record from the node")
        return OSError(-result, os.strerror(-result))

    def send(self, bytes data not None, double deadline):
        """Send everything until a time of time.monotonic(). Raises AccessDenied, ConfigError, OSError."""
        cdef size_t sent = 0
        cdef int64_t count
        while sent < <size_t> len(data):
            count = tls_write(self.connection, self.socket.fileno(), <const char *> data + sent, len(data) - sent)
            if count < 0:
                raise self.error(count)
            sent += count
            if sent < <size_t> len(data):
                self.wait(deadline)

    def receive(self, size_t size, double deadline):
        """Receive 1 to ``size`` bytes, or none if the node has closed the connection."""
        cdef bytes received = bytes(size)
        cdef int64_t count
        while True:
            count = tls_read(self.connection, self.socket.fileno(), <char *> received, size)
            if count > 0:
                return received[:count]
            if count == -EPIPE:
                return b""
            if count < 0:
                raise self.error(count)
            if not tls_pending(self.connection):
                self.wait(deadline)
