/* Whether other hosts can reach this server's port. See port_activity.c. */
#ifndef PG_REPLICA_PORT_ACTIVITY_H
#define PG_REPLICA_PORT_ACTIVITY_H

#include "postgres.h"

/* Called by a session that has just received a message, such as the query with which a standby's node pings. */
extern void note_port_activity(void);

/* Whether this session is a client on a host that is not a member. */
extern bool is_remote_client;

/* For the observer. */
extern uint64 port_silent_ms(void);
extern void probe_clients_if_silent(void);

/* Called when a session has authenticated, and `is_internal_session` is known. */
struct Port;
extern void begin_port_activity(struct Port *port);
extern void install_port_activity(void);

#endif
