/* Server-side support for `pg_replica router`. See routed_session.c for an overview. */
#ifndef PG_REPLICA_ROUTER_H
#define PG_REPLICA_ROUTER_H

#include "postgres.h"

#include "access/xact.h"
#include "nodes/execnodes.h"

/* routed_session.c */
extern void define_router_settings(void);
extern void install_routed_sessions(void);

/* session_settings.c */
extern void prepare_session_settings(void);
extern bool describe_settings(StringInfo described);
extern bool commit_changes_settings(StringInfo described);
extern void restore_settings(const char *hex);

/* session_pins.c */
extern void install_seed_pin(void);
extern void install_language_pin(void);
extern const char *why_pinned(void);
extern void pin_before_utility(Node *statement);
extern void pin_after_utility(Node *statement, NodeTag tag);
extern void pin_before_function(Oid function);
extern void pin_at_transaction_end(XactEvent event);
extern void review_pins(void);

/* statement_shapes.c */
extern void describe_new_statement(StringInfo shape);
extern void restore_new_statement(void);

/* object_references.c */
extern void send_type(StringInfo to, Oid type);
extern void send_collation(StringInfo to, Oid collation);
extern Oid	read_type(StringInfo from);
extern Oid	read_collation(StringInfo from);

/* unlogged_tables.c */
extern void install_unlogged_tables(void);
extern void watch_unlogged_tables(void);
extern void note_locked_unlogged_tables(void);
extern bool has_used_unlogged_table(void);
extern bool can_read_own_locks(void);

/* stored_key.c */
extern void define_scram_relay_setting(void);
extern void install_stored_key(void);
extern const char *stored_key(void);

/* process_ids.c */
extern void install_process_ids(void);
extern void set_first_process_id(int first);
extern void translate_process_ids(PlanState *plan);

/* commit_marker.c */

/* What a request committed. Higher values take precedence. The numeric values are stored in WAL. */
typedef enum
{
	COMMITTED_NOTHING,
	/* The request's first statement was COMMIT, and nothing else was committed. */
	COMMITTED_BY_COMMIT,
	/* Any other commit. */
	COMMITTED_WITH_RESULT,
	/* A commit that left session state which has not been reported to the router. */
	COMMITTED_WITH_STATE,
	/* A two-phase commit step was started, and may or may not have completed. */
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
