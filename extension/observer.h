/* How the node observes its server without SQL. */
#ifndef PG_REPLICA_OBSERVER_H
#define PG_REPLICA_OBSERVER_H

#include "postgres.h"

#include "lib/stringinfo.h"

/* observer.c */
extern void define_observer_setting(void);
extern void install_observer(void);

/* server_state.c */
extern void append_server_state(StringInfo json);

#endif
