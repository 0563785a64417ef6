/* Plugin mode, which turns a server started by a service manager into a cluster member. */
#ifndef PG_REPLICA_HAND_OVER_H
#define PG_REPLICA_HAND_OVER_H

/* Defines the settings of plugin mode. */
extern void define_member_settings(void);

/*
 * Called in a postmaster that was not started by a node. If pg_replica.program is set, this execs
 * the node, which starts the server itself, and does not return.
 */
extern void hand_over(void);

#endif
