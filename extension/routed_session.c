/*
 * The server's side of `pg_replica router` (docs/router.md).
 *
 * A routed session is one whose startup packet has pg_replica.router_key. Before each ReadyForQuery it
 * tells its router what has changed, in ParameterStatus messages. So the router knows the session's
 * state before a crash:
 *
 *   pg_replica.server       once: the ID of this start of the server, and the epoch of its lease
 *   pg_replica.lsn          a position that the WAL has reached
 *   pg_replica.settings     see session_settings.c
 *   pg_replica.pinned       what the session has that cannot move to another server
 *   pg_replica.deallocated  "=name" of a prepared statement that SQL has removed, or "all"
 *
 * The router's commands look like SET, so that they need no CREATE EXTENSION. None of them gives a
 * session a right that it lacks:
 *
 *   SET pg_replica.find_commit = 'key request lsn'   answered with pg_replica.committed
 *   SET pg_replica.restore_settings = '...'
 *   SET pg_replica.lost_transaction = on             from now on, only ROLLBACK succeeds
 *   SET pg_replica.empty_transaction = on            the transaction cannot commit any change
 *   SET pg_replica.drain = on                        for the node; see drain.c
 */
#include "router.h"

#include "access/xact.h"
#include "access/xlog.h"
#include "catalog/objectaccess.h"
#include "client_hooks.h"
#include "commit_fence.h"
#include "executor/executor.h"
#include "lease.h"
#include "storage/ipc.h"
#include "storage/proc.h"
#include "tcop/utility.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/guc.h"
#include "utils/memutils.h"

/* The LSN is reported each time the WAL has grown by so much. The next primary searches from there. */
#define LSN_STEP_BYTES (256 * 1024)

static char *key_setting;

/* The session's key; 0 if it is not routed. */
static uint64 key;

/* The number of the present request: how many ReadyForQuery messages were sent. */
static uint64 request;

/* Whether the request has begun a statement, and whether the running one is a COMMIT that came first. */
static bool has_statement;
static bool is_first_commit;

/* Whether this transaction stands in for one that was lost with another server. */
static bool is_lost;

/* The same for one that has committed there, and must not take effect twice. */
static bool must_stay_empty;

/* Whether a commit has changed the settings, which are reported only outside a transaction. */
static bool has_unreported_settings;

/* Whether the session has called a function that takes an advisory lock for the whole session. */
static bool may_have_advisory_lock;

/* What pins the session until DISCARD ALL, and for ever. */
static const char *discardable_pin;
static const char *lasting_pin;

static const char *reported_pin = "";
static XLogRecPtr reported_lsn;
static StringInfoData reported_settings;
static StringInfoData settings;

static const PQcommMethods *usual_methods;
static PQcommMethods reporting_methods;

static ExecutorStart_hook_type next_executor_start;
static ProcessUtility_hook_type next_utility;
static object_access_hook_type next_object_access;

static void
report(const char *name, const char *value)
{
	StringInfoData message;

	initStringInfo(&message);
	appendStringInfo(&message, "pg_replica.%s%c%s", name, '\0', value);
	(void) usual_methods->putmessage('S', message.data, message.len + 1);
	pfree(message.data);
}

static void
report_settings(void)
{
	char	   *hex;

	has_unreported_settings = !describe_settings(&settings);
	if (has_unreported_settings || (settings.len == reported_settings.len &&
									memcmp(settings.data, reported_settings.data, settings.len) == 0))
		return;
	hex = palloc0(2 * settings.len + 1);
	hex_encode(settings.data, settings.len, hex);
	report("settings", hex);
	resetStringInfo(&reported_settings);
	appendBinaryStringInfo(&reported_settings, settings.data, settings.len);
}

/* Outside a transaction, only locks of the session are left. Nobody else changes these lists then. */
static bool
holds_locks(void)
{
	for (int i = 0; i < NUM_LOCK_PARTITIONS; i++)
#if PG_VERSION_NUM >= 160000
		if (!dlist_is_empty(&MyProc->myProcLocks[i]))
#else
		if (!SHMQueueEmpty(&MyProc->myProcLocks[i]))
#endif
			return true;
	return false;
}

/* Why the session cannot move to another server; empty if it can. */
static const char *
pin(void)
{
	if (lasting_pin != NULL)
		return lasting_pin;
	if (discardable_pin != NULL)
		return discardable_pin;
	if (OidIsValid(MyProc->tempNamespaceId))
		return "has used temporary tables";
	if (may_have_advisory_lock)
		return "has an advisory lock";
	return has_unreported_settings ? "has settings that could not be saved" : "";
}

static void
report_changes(bool is_idle)
{
	XLogRecPtr	lsn = RecoveryInProgress() ? InvalidXLogRecPtr : GetXLogWriteRecPtr();

	if (request == 0)
		report("server", psprintf("%llx %llx", (unsigned long long) server_start_id(),
								  has_lease() ? (unsigned long long) pg_atomic_read_u64(&lease->epoch) : 0));
	if (lsn >= reported_lsn + LSN_STEP_BYTES)
	{
		reported_lsn = lsn;
		report("lsn", psprintf("%llx", (unsigned long long) lsn));
	}
	if (is_idle)
	{
		report_settings();
		may_have_advisory_lock = holds_locks();
		leave_transaction();
	}
	if (strcmp(pin(), reported_pin) != 0)
		report("pinned", reported_pin = pin());
}

static int
reporting_putmessage(char type, const char *message, size_t length)
{
	/* ReadyForQuery. */
	if (type == 'Z')
	{
		report_changes(message[0] == 'I');
		request++;
		has_statement = is_first_commit = false;
	}
	return usual_methods->putmessage(type, message, length);
}

static void
refuse_lost_transaction(void)
{
	ereport(ERROR, (errcode(ERRCODE_T_R_SERIALIZATION_FAILURE),
					errmsg("the transaction was lost with its server, and nothing was committed")));
}

/* Where the commit fence would raise an error, the router can do better: it waits for a primary. */
static void
require_lease(void)
{
	if (commit_fence && !has_lease())
		ereport(FATAL, (errcode(ERRCODE_CANNOT_CONNECT_NOW),
						errmsg("this server has no valid lease, and another one may be the primary")));
}

static void
before_commit(bool is_prepare)
{
	Committed	committed = is_first_commit ? COMMITTED_BY_COMMIT : COMMITTED_WITH_RESULT;

	is_first_commit = false;
	if (is_lost)
		refuse_lost_transaction();
	if (must_stay_empty && TransactionIdIsValid(GetTopTransactionIdIfAny()))
		elog(ERROR, "the transaction has already committed on another server");
	must_stay_empty = false;
	has_unreported_settings = has_unreported_settings || commit_changes_settings(&reported_settings);
	if (!TransactionIdIsValid(GetTopTransactionIdIfAny()))
		return;
	require_lease();
	if (synchronous_commit < SYNCHRONOUS_COMMIT_REMOTE_WRITE)
		lasting_pin = "has committed without waiting for standbys (synchronous_commit)";
	if (pin()[0] != '\0')
		committed = COMMITTED_WITH_STATE;
	/* The router asks nothing about a session that it knows to be pinned. */
	if (reported_pin[0] == '\0')
		write_commit_marker(key, request, is_prepare ? COMMITTED_PERHAPS : committed);
}

static void
on_transaction(XactEvent event, void *unused)
{
	/* Before the first request, nothing is sent again. */
	if (request == 0)
		return;
	if (event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE)
		before_commit(event == XACT_EVENT_PRE_PREPARE);
	else if (event == XACT_EVENT_ABORT)
		is_lost = must_stay_empty = is_first_commit = false;
}

static void
begin_statement(bool ends_transaction)
{
	enter_transaction();
	has_statement = true;
	if (is_lost && !ends_transaction)
		refuse_lost_transaction();
}

static void
on_executor_start(QueryDesc *query, int flags)
{
	if (request > 0)
		begin_statement(false);
	(next_executor_start ? next_executor_start : standard_ExecutorStart) (query, flags);
}

/* Runs the statement if it is one of the commands at the top of this file. */
static bool
run_command(VariableSetStmt *set)
{
	static const char *const answers[] = {"nothing", "commit", "result", "state", "perhaps"};
	unsigned long long numbers[3];

	if (set->kind != VAR_SET_VALUE)
		return false;
	if (strcmp(set->name, "pg_replica.drain") == 0)
		drain();
	else if (key == 0)
		return false;
	else if (strcmp(set->name, "pg_replica.lost_transaction") == 0)
		is_lost = true;
	else if (strcmp(set->name, "pg_replica.empty_transaction") == 0)
		must_stay_empty = true;
	else if (strcmp(set->name, "pg_replica.restore_settings") == 0)
		restore_settings(ExtractSetVariableArgs(set));
	else if (strcmp(set->name, "pg_replica.find_commit") != 0)
		return false;
	else if (RecoveryInProgress() ||
			 sscanf(ExtractSetVariableArgs(set), "%llx %llx %llx", numbers, numbers + 1, numbers + 2) != 3)
		elog(ERROR, "pg_replica.find_commit needs a primary, and three hexadecimal numbers");
	else
		report("committed", answers[find_commit(numbers[0], numbers[1], numbers[2])]);
	return true;
}

static void
before_utility(Node *statement)
{
	TransactionStmt *control = IsA(statement, TransactionStmt) ? (TransactionStmt *) statement : NULL;
	bool		is_commit = control && control->kind == TRANS_STMT_COMMIT;

	if (is_commit && !control->chain && !has_statement)
		is_first_commit = IsTransactionBlock() && !IsAbortedTransactionBlockState();
	begin_statement(is_commit || (control && control->kind == TRANS_STMT_ROLLBACK));
	if (!IsA(statement, VariableSetStmt))
		require_lease();
	/* These two have no transaction ID of their own. */
	if (control && IsTransactionState() &&
		(control->kind == TRANS_STMT_COMMIT_PREPARED || control->kind == TRANS_STMT_ROLLBACK_PREPARED))
		write_commit_marker(key, request, COMMITTED_PERHAPS);
}

static void
after_utility(Node *statement, NodeTag tag)
{
	if (tag == T_ListenStmt)
		discardable_pin = "has used LISTEN";
	else if (tag == T_PrepareStmt)
		discardable_pin = "has used the SQL command PREPARE";
	else if (tag == T_DeclareCursorStmt && (((DeclareCursorStmt *) statement)->options & CURSOR_OPT_HOLD))
		discardable_pin = "has used a cursor WITH HOLD";
	else if (tag == T_LoadStmt)
		lasting_pin = "has used LOAD";
	else if (tag == T_DeallocateStmt)
	{
		const char *name = ((DeallocateStmt *) statement)->name;

		report("deallocated", name ? psprintf("=%s", name) : "all");
	}
	else if (tag == T_DiscardStmt && ((DiscardStmt *) statement)->target == DISCARD_ALL)
	{
		discardable_pin = NULL;
		report("deallocated", "all");
	}
}

static void
on_utility(PlannedStmt *planned, const char *text, bool read_only_tree,
		   ProcessUtilityContext context, ParamListInfo parameters, QueryEnvironment *environment,
		   DestReceiver *destination, QueryCompletion *completion)
{
	Node	   *statement = planned->utilityStmt;
	NodeTag		tag = nodeTag(statement);

	if (request > 0)
		before_utility(statement);
	if (tag == T_VariableSetStmt && context == PROCESS_UTILITY_TOPLEVEL &&
		run_command((VariableSetStmt *) statement))
		return;
	(next_utility ? next_utility : standard_ProcessUtility)
		(planned, text, read_only_tree, context, parameters, environment, destination, completion);
	if (key != 0)
		after_utility(statement, tag);
}

/* Such a lock survives a rollback, so it pins the session before its transaction has ended. */
static void
on_object_access(ObjectAccessType access, Oid class, Oid object, int part, void *argument)
{
	static const Oid locking[] = {
		F_PG_ADVISORY_LOCK_INT8, F_PG_ADVISORY_LOCK_INT4_INT4,
		F_PG_ADVISORY_LOCK_SHARED_INT8, F_PG_ADVISORY_LOCK_SHARED_INT4_INT4,
		F_PG_TRY_ADVISORY_LOCK_INT8, F_PG_TRY_ADVISORY_LOCK_INT4_INT4,
		F_PG_TRY_ADVISORY_LOCK_SHARED_INT8, F_PG_TRY_ADVISORY_LOCK_SHARED_INT4_INT4
	};

	if (next_object_access)
		next_object_access(access, class, object, part, argument);
	for (int i = 0; access == OAT_FUNCTION_EXECUTE && i < lengthof(locking); i++)
		may_have_advisory_lock = may_have_advisory_lock || object == locking[i];
}

static void
on_exit_of_session(int code, Datum unused)
{
	leave_transaction();
}

/* In a configuration file, the key would be that of every session. */
static bool
check_key(char **value, void **extra, GucSource source)
{
	return source == PGC_S_DEFAULT || source == PGC_S_CLIENT;
}

/* Makes this session a routed one. Other sessions pay nothing for what is installed here. */
static void
assign_key(const char *value, void *extra)
{
	MemoryContext before;

	/* A parallel worker inherits the setting, and has no client. */
	if (MyProcPort == NULL || lease == NULL || strtoull(value, NULL, 16) == 0)
		return;
	key = strtoull(value, NULL, 16);
	if (usual_methods != NULL)
		return;
	before = MemoryContextSwitchTo(TopMemoryContext);
	initStringInfo(&settings);
	initStringInfo(&reported_settings);
	MemoryContextSwitchTo(before);
	usual_methods = PqCommMethods;
	reporting_methods = *usual_methods;
	reporting_methods.putmessage = reporting_putmessage;
	PqCommMethods = &reporting_methods;
	next_object_access = object_access_hook;
	object_access_hook = on_object_access;
	/* Later callbacks run first. So the commit fence sees the marker among the transaction's WAL. */
	RegisterXactCallback(on_transaction, NULL);
	on_proc_exit(on_exit_of_session, 0);
}

void
define_router_settings(void)
{
	DefineCustomStringVariable("pg_replica.router_key", "Names a session of pg_replica router.",
							   "The router sets it.", &key_setting, "", PGC_BACKEND,
							   GUC_NO_SHOW_ALL | GUC_NOT_IN_SAMPLE, check_key, assign_key, NULL);
	define_drain_setting();
}

void
install_routed_sessions(void)
{
	prepare_session_settings();
	install_drain();
	next_executor_start = ExecutorStart_hook;
	ExecutorStart_hook = on_executor_start;
	next_utility = ProcessUtility_hook;
	ProcessUtility_hook = on_utility;
}
