/* What `pg_replica router` needs from the server. Begin with routed_session.c. */
#ifndef PG_REPLICA_ROUTER_H
#define PG_REPLICA_ROUTER_H

#include "postgres.h"

#include "access/xlogdefs.h"
#include "lib/stringinfo.h"

/* routed_session.c */
extern void define_router_settings(void);
extern void install_routed_sessions(void);

/* session_settings.c */
extern void prepare_session_settings(void);
extern bool describe_settings(StringInfo described);
extern bool commit_changes_settings(StringInfo described);
extern void restore_settings(const char *hex);

/* commit_marker.c */

/* What a request has committed. A later value overrides an earlier one. */
typedef enum
{
	COMMITTED_NOTHING,
	/* Its first statement was COMMIT, and nothing else was committed. */
	COMMITTED_BY_COMMIT,
	/* Any other commit. */
	COMMITTED_WITH_RESULT,
	/* A commit after which the session differs from what the router knows. */
	COMMITTED_WITH_STATE,
	/* A step of a two-phase commit was begun, and may or may not have ended. */
	COMMITTED_PERHAPS
} Committed;

extern void write_commit_marker(uint64 key, uint64 request, Committed committed);
extern Committed find_commit(uint64 key, uint64 request, XLogRecPtr from);

/* drain.c */
extern void define_drain_setting(void);
extern void install_drain(void);
extern uint64 server_start_id(void);
extern void enter_transaction(void);
extern void leave_transaction(void);
extern void drain(void);

#endif
