/* Checks that PostgreSQL's private structures still look as they did when we were compiled. */
#ifndef PG_REPLICA_PRIVATE_STRUCTURES_H
#define PG_REPLICA_PRIVATE_STRUCTURES_H

#include "postgres.h"

/* Stops the server if a structure has changed that the cluster's safety depends on. */
extern void install_structure_checks(void);

/* Whether a session that is logging in can be routed. If not, the reason is logged. */
extern bool are_router_structures_known(void);

#endif
