/* The fallbacks for other systems pass the same tests as the calls of Linux. */
#define QUORATE_PORTABLE 1
#include "test_system.c"
