/* Keeps the cost of unmapping shared_buffers from disturbing a switchover. */
#ifndef PG_REPLICA_SHUTDOWN_H
#define PG_REPLICA_SHUTDOWN_H

extern void install_short_shutdown(void);

#endif
