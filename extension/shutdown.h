/* Lets a shutdown end before the kernel has freed shared_buffers. */
#ifndef PG_REPLICA_SHUTDOWN_H
#define PG_REPLICA_SHUTDOWN_H

extern void install_short_shutdown(void);

#endif
