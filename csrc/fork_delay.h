/* Keeps a fork from happening while another thread holds a lock of OpenSSL. The child would inherit the lock but not
 * its holder, and hang in its first handshake. _process/fork_delay.py does the same for calls from Python.
 *
 * Every wait is bounded, because the forking thread may need the GIL of a thread that waits here. */
#ifndef QUORATE_FORK_DELAY_H
#define QUORATE_FORK_DELAY_H

#ifdef __cplusplus
extern "C" {
#endif

/* A fork of another thread waits from the first call to the second. Pairs may be nested. */
void fork_delay_begin(void);
void fork_delay_end(void);

#ifdef __cplusplus
}
#endif
#endif
