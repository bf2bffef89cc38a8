/* Other processes on this machine: identify the process behind a local socket, and watch for its exit.
 *
 * A node uses this to end the sessions of a client process as soon as the process ends. This file must not depend on
 * sessions. Where the system lacks a function, the process counts as unknown. */
#ifndef QUORATE_PROCESS_H
#define QUORATE_PROCESS_H

#include "base.h"

#ifdef __cplusplus
extern "C" {
#endif

/* Return a number that identifies a process among all that have or had the same process id; 0 if unknown. It is a hash
 * of the start time, the boot of the machine and the caller's pid namespace. Two peers that get the same number for
 * a process id therefore mean the same process, even through a tunnel or across containers. Processes with different
 * ids have the same number if they started in the same clock tick. */
uint64_t process_birth(uint32_t number);

/* Return whether the peer of a connected socket can be the process `number`, as far as the socket itself shows: a Unix
 * socket whose peer has this process id, or a TCP connection within this machine. */
int process_nearby(int socket, uint32_t number);

/* Return a close-on-exec descriptor that becomes readable when the process with this id and birth ends; the caller has
 * to close it. Returns -ESRCH if there is no such process, -ENOSYS if the system cannot watch processes, or another
 * -errno. */
int process_watch(uint32_t number, uint64_t birth);

#ifdef __cplusplus
}
#endif
#endif
