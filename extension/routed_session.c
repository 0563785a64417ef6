/*
 * Server-side support for `pg_replica router` (see docs/applications/router.md).
 *
 * A routed session is one whose startup packet sets pg_replica.router_key. Before each
 * ReadyForQuery, the session reports any state changes in ParameterStatus messages, so that the
 * router already has the state if the server crashes:
 *
 *   pg_replica.server       sent once: the server's start ID, the epoch of its lease, the
 *                           role and database OIDs, and COMMANDS_VERSION
 *   pg_replica.stored_key   sent once, if it is allowed and asked for; see stored_key.c
 *   pg_replica.lsn          a position that the WAL has reached
 *   pg_replica.settings     see session_settings.c
 *   pg_replica.pinned       see session_pins.c
 *   pg_replica.shape        before ParseComplete; see statement_shapes.c
 *   pg_replica.terminated   before the final error, if only this session is being terminated
 *   pg_replica.uncommitted  before a shutdown error: the request's number, if it committed nothing
 *   pg_replica.deallocated  "=name" of a prepared statement deallocated through SQL, or "all"
 *
 * The router's commands are disguised as SET statements, so that they work without CREATE
 * EXTENSION. None of them gives a session any additional privileges:
 *
 *   SET pg_replica.find_commit = 'key request lsn'   reports pg_replica.committed
 *   SET pg_replica.restore_settings = '...'
 *   SET pg_replica.lost_transaction = on             from now on, only ROLLBACK succeeds
 *   SET pg_replica.empty_transaction = on            the transaction cannot commit any change
 *   SET pg_replica.repeated_request = on             the next request was already sent to a lost server
 *   SET pg_replica.drain = on                        for the node; see drain.c
 *
 * If pg_replica.router_support is off, none of this code is installed.
 */
#include "router.h"

#include <ctype.h>
#include <signal.h>

#include "access/xlog.h"
#include "catalog/objectaccess.h"
#include "client_hooks.h"
#include "commit_fence.h"
#include "executor/executor.h"
#include "lease.h"
#include "mb/pg_wchar.h"
#include "parser/analyze.h"
#include "pgstat.h"
#include "private_structures.h"
#include "storage/ipc.h"
#include "tcop/utility.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/timeout.h"

/*
 * Increment this for each new command. A router cannot probe for one, because an unknown SET
 * succeeds.
 */
#define COMMANDS_VERSION 2

/*
 * How far the WAL must advance before the LSN is reported again. The next primary starts its search
 * for commit markers at the last reported LSN.
 */
#define LSN_STEP_BYTES (256 * 1024)

static bool router_support = true;
static bool is_installed;

/*
 * Three numbers in hex: the session's key, the original backend's PID if the session has moved, and
 * whether the router has relayed a SCRAM exchange.
 */
static char *key_setting;
static bool wants_stored_key;

/* The session's key; 0 if it is not routed. */
static uint64 key;

/* The current request number, which is the count of ReadyForQuery messages sent so far. */
static uint64 request;

/* Whether the request has started a statement, and whether it is running COMMIT as its first one. */
static bool has_statement;
static bool is_first_commit;
/* Whether the request may have committed. */
static bool has_commit;

/*
 * If nonzero, the transaction is a placeholder for one that was lost with the previous server,
 * starting with this request number.
 */
static uint64 lost_from;

/* Whether the transaction is a placeholder for one that already committed on the previous server. */
static bool must_stay_empty;

/* The number of the request that the router is repeating after a move, or 0. */
static uint64 repeated_request;

/* Whether a commit has changed the settings, which are reported only outside a transaction. */
static bool has_unreported_settings;

/* Whether the router had received a pin before this request. If so, it will not look for commits. */
static bool was_pinned;

/* Whether SIGTERM came from a process other than the postmaster. */
static volatile sig_atomic_t is_terminated;
static struct sigaction usual_termination;

static const char *reported_pin;
static XLogRecPtr reported_lsn;
static StringInfoData reported_settings;
static StringInfoData settings;

static const PQcommMethods *usual_methods;
static PQcommMethods reporting_methods;

static post_parse_analyze_hook_type next_analysis;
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
report_bytes(const char *name, StringInfo bytes)
{
	char	   *hex = palloc0(2 * bytes->len + 1);

	hex_encode(bytes->data, bytes->len, hex);
	report(name, hex);
	pfree(hex);
}

static void
report_shape(void)
{
	StringInfoData shape;

	initStringInfo(&shape);
	describe_new_statement(&shape);
	report_bytes("shape", &shape);
	pfree(shape.data);
}

static void
report_settings(void)
{
	has_unreported_settings = !describe_settings(&settings);
	if (has_unreported_settings || (settings.len == reported_settings.len &&
									memcmp(settings.data, reported_settings.data, settings.len) == 0))
		return;
	report_bytes("settings", &settings);
	resetStringInfo(&reported_settings);
	appendBinaryStringInfo(&reported_settings, settings.data, settings.len);
}

/* Why the session cannot move to another server; NULL if it can. */
static const char *
pin(void)
{
	return has_unreported_settings ? "has settings that could not be saved" : why_pinned();
}

static void
report_pin(const char *why)
{
	if (why != reported_pin)
		report("pinned", why ? why : "");
	reported_pin = why;
}

static void
report_changes(bool is_idle)
{
	XLogRecPtr	lsn = RecoveryInProgress() ? InvalidXLogRecPtr : GetXLogWriteRecPtr();

	if (request == 0)
		report("server", psprintf("%llx %llx %x%08x %x", (unsigned long long) server_start_id(),
								  has_lease() ? (unsigned long long) pg_atomic_read_u64(&lease->epoch) : 0,
								  GetAuthenticatedUserId(), MyDatabaseId, COMMANDS_VERSION));
	if (request == 0 && wants_stored_key && stored_key() != NULL)
		report("stored_key", stored_key());
	if (lsn >= reported_lsn + LSN_STEP_BYTES)
	{
		reported_lsn = lsn;
		report("lsn", psprintf("%llx", (unsigned long long) lsn));
	}
	if (is_idle)
	{
		report_settings();
		leave_transaction();
		review_pins();
		lost_from = 0;
	}
	report_pin(pin());
}

static void
refuse_if_lost(int level)
{
	if (lost_from != 0 && request >= lost_from)
		ereport(level, (errcode(ERRCODE_T_R_SERIALIZATION_FAILURE),
						errmsg("the transaction was lost with its server, and nothing was committed"),
						errhint("Roll back the whole transaction and retry it.")));
}

/*
 * If a server is lost during a session's first use of an unlogged table, the router has not received
 * the pin, and repeats the request here, where the table is empty. End the session as the pin would
 * have. The SQLSTATE is deliberately not one after which applications retry automatically.
 */
static void
refuse_if_emptied(void)
{
	if (request == repeated_request && has_used_unlogged_table())
		ereport(FATAL, (errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
						errmsg("pg_replica router cannot repeat a request that uses an unlogged table"),
						errdetail("The server was lost during the request, and unlogged tables may have been emptied."),
						errhint("Reconnect and reload the table.")));
}

static int
reporting_putmessage(char type, const char *message, size_t length)
{
	switch (type)
	{
		case 'Z':				/* ReadyForQuery */
			report_changes(message[0] == 'I');
			if (request == 0)
				watch_unlogged_tables();
			request++;
			has_statement = is_first_commit = has_commit = false;
			was_pinned = reported_pin != NULL;
			break;
		case '1':				/* ParseComplete */
			restore_new_statement();
			report_shape();
			break;
		case 'C':				/* CommandComplete */
		case 'D':				/* DataRow */
		case 'I':				/* EmptyQueryResponse */
		case 'V':				/* FunctionCallResponse */
			/* An empty query, or COMMIT in a failed transaction, would otherwise succeed. */
			refuse_if_lost(ERROR);
			refuse_if_emptied();
			/*
			 * Report the pin now, since the client may rely on this result even if the request
			 * never completes.
			 */
			if (reported_pin == NULL)
				report_pin(pin());
			break;
		case 'E':				/* ErrorResponse */
			if (is_terminated)
				report("terminated", "");
			/* The second field is the untranslated severity. Nothing can commit after FATAL. */
			else if (!has_commit && !was_pinned && strcmp(message + strlen(message) + 1, "VFATAL") == 0)
				report("uncommitted", psprintf("%llx", (unsigned long long) request));
	}
	return usual_methods->putmessage(type, message, length);
}

static void
before_commit(bool is_prepare)
{
	Committed	committed = is_first_commit ? COMMITTED_BY_COMMIT : COMMITTED_WITH_RESULT;

	is_first_commit = false;
	refuse_if_lost(ERROR);
	note_locked_unlogged_tables();
	refuse_if_emptied();
	if (must_stay_empty && TransactionIdIsValid(GetTopTransactionIdIfAny()))
		elog(ERROR, "the transaction has already committed on another server");
	must_stay_empty = false;
	has_unreported_settings = has_unreported_settings || commit_changes_settings(&reported_settings);
	if (!TransactionIdIsValid(GetTopTransactionIdIfAny()))
		return;
	await_lease();
	has_commit = true;
	if (pin() != NULL)
		committed = COMMITTED_WITH_STATE;
	if (!was_pinned)
		write_commit_marker(key, request, is_prepare ? COMMITTED_PERHAPS : committed);
}

static void
on_transaction(XactEvent event, void *unused)
{
	/* Transactions that run during login or exit are not part of any request. */
	if (request == 0 || proc_exit_inprogress)
		return;
	pin_at_transaction_end(event);
	if (event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE)
		before_commit(event == XACT_EVENT_PRE_PREPARE);
	else if (event == XACT_EVENT_ABORT)
		must_stay_empty = is_first_commit = false;
}

static void
begin_statement(bool ends_transaction)
{
	enter_transaction();
	has_statement = true;
	if (!ends_transaction)
		refuse_if_lost(ERROR);
}

/* Prevents a statement from being prepared without the lost transaction's tables and settings. */
static void
#if PG_VERSION_NUM >= 190000
on_analysis(ParseState *parser, Query *query, const JumbleState *jumble)
#else
on_analysis(ParseState *parser, Query *query, JumbleState *jumble)
#endif
{
	if (query->utilityStmt == NULL || !IsA(query->utilityStmt, TransactionStmt))
		refuse_if_lost(ERROR);
	if (next_analysis)
		next_analysis(parser, query, jumble);
}

static void
on_executor_start(QueryDesc *query, int flags)
{
	if (request > 0)
		begin_statement(false);
	(next_executor_start ? next_executor_start : standard_ExecutorStart) (query, flags);
	if (request > 0)
		translate_process_ids(query->planstate);
}

/*
 * Overwrites the statement's argument in the query text, which the server would otherwise log with
 * an error or a duration, and keep showing in pg_stat_activity. Other statements in the text are
 * not touched, so a client cannot hide them this way.
 */
static void
mask_argument(const PlannedStmt *planned, const char *text)
{
	char	   *statement = unconstify(char *, text) + Max(planned->stmt_location, 0);
	size_t		length = planned->stmt_len > 0 ? (size_t) planned->stmt_len : strlen(statement);
	char	   *quote = memchr(statement, '\'', length);

	if (quote == NULL)
		return;
	for (char *next = quote + 1; next < statement + length && isxdigit((unsigned char) *next); next++)
		*next = 'x';
	pgstat_report_activity(STATE_RUNNING, text);
}

/* Runs the statement if it is one of the commands at the top of this file. */
static bool
run_command(const PlannedStmt *planned, const char *text)
{
	VariableSetStmt *set = (VariableSetStmt *) planned->utilityStmt;
	static const char *const answers[] = {"nothing", "commit", "result", "state", "perhaps"};
	unsigned long long numbers[3];

	if (set->kind != VAR_SET_VALUE)
		return false;
	if (strcmp(set->name, "pg_replica.drain") == 0)
		drain();
	else if (key == 0)
		return false;
	else if (strcmp(set->name, "pg_replica.lost_transaction") == 0)
		lost_from = request + 1;
	else if (strcmp(set->name, "pg_replica.empty_transaction") == 0)
		must_stay_empty = true;
	else if (strcmp(set->name, "pg_replica.repeated_request") == 0)
		repeated_request = request + 1;
	else if (strcmp(set->name, "pg_replica.restore_settings") == 0)
	{
		/* Settings may contain secrets. */
		mask_argument(planned, text);
		restore_settings(ExtractSetVariableArgs(set));
	}
	else if (strcmp(set->name, "pg_replica.find_commit") != 0)
		return false;
	else if (RecoveryInProgress() ||
			 sscanf(ExtractSetVariableArgs(set), "%llx %llx %llx", numbers, numbers + 1, numbers + 2) != 3)
		elog(ERROR, "pg_replica.find_commit requires a primary server and three hexadecimal numbers");
	else
	{
		/* The role's statement_timeout is meant for its queries. The search has its own size limit. */
		disable_timeout(STATEMENT_TIMEOUT, false);
		report("committed", answers[find_commit(numbers[0], numbers[1], numbers[2])]);
	}
	return true;
}

static void
before_utility(Node *statement)
{
	TransactionStmt *control = IsA(statement, TransactionStmt) ? (TransactionStmt *) statement : NULL;
	bool		is_commit = control && control->kind == TRANS_STMT_COMMIT;

	if (is_commit && !control->chain && !has_statement)
		is_first_commit = IsTransactionBlock() && !IsAbortedTransactionBlockState();
	/* A chained transaction would not inherit the lost one's isolation level and READ ONLY mode. */
	if (control && control->chain)
		refuse_if_lost(FATAL);
	if (control && control->kind == TRANS_STMT_ROLLBACK)
		lost_from = 0;
	begin_statement(is_commit || (control && control->kind == TRANS_STMT_PREPARE));
	pin_before_utility(statement);
	/* These two have no transaction ID of their own. */
	if (control && IsTransactionState() &&
		(control->kind == TRANS_STMT_COMMIT_PREPARED || control->kind == TRANS_STMT_ROLLBACK_PREPARED))
	{
		has_commit = true;
		write_commit_marker(key, request, COMMITTED_PERHAPS);
	}
}

static void
after_utility(Node *statement, NodeTag tag)
{
	pin_after_utility(statement, tag);
	if (tag == T_DeallocateStmt)
	{
		const char *name = ((DeallocateStmt *) statement)->name;

		report("deallocated", name ? psprintf("=%s", pg_server_to_client(name, strlen(name))) : "all");
	}
	else if (tag == T_DiscardStmt && ((DiscardStmt *) statement)->target == DISCARD_ALL)
		report("deallocated", "all");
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
		run_command(planned, text))
		return;
	(next_utility ? next_utility : standard_ProcessUtility)
		(planned, text, read_only_tree, context, parameters, environment, destination, completion);
	if (key != 0)
		after_utility(statement, tag);
}

static void
on_object_access(ObjectAccessType access, Oid class, Oid object, int part, void *argument)
{
	if (next_object_access)
		next_object_access(access, class, object, part, argument);
	if (access == OAT_FUNCTION_EXECUTE)
		pin_before_function(object);
}

/* A shutdown and pg_terminate_backend() raise the same error, so check who sent the signal. */
static void
on_termination(int number, siginfo_t *signal, void *context)
{
	is_terminated = is_terminated || signal->si_pid != PostmasterPid;
	if (usual_termination.sa_flags & SA_SIGINFO)
		usual_termination.sa_sigaction(number, signal, context);
	else
		usual_termination.sa_handler(number);
}

static void
on_exit_of_session(int code, Datum unused)
{
	leave_transaction();
	/*
	 * If the postmaster dies, a waiting backend exits silently, which would look like a backend
	 * crash.
	 */
	if (code != 0)
	{
		static const char warning[] = "SWARNING\0C57P01\0Mthe server process is exiting\0";

		(void) PqCommMethods->putmessage('N', warning, sizeof(warning));
		(void) PqCommMethods->flush_if_writable();
	}
}

/* Only a client may set the key. In a configuration file, it would apply to every session. */
static bool
check_key(char **value, void **extra, GucSource source)
{
	return source == PGC_S_DEFAULT || source == PGC_S_CLIENT;
}

/* Marks this session as routed. Installing the hooks here spares direct sessions their overhead. */
static void
assign_key(const char *value, void *extra)
{
	struct sigaction termination = {.sa_sigaction = on_termination,.sa_flags = SA_SIGINFO | SA_RESTART};
	MemoryContext before;
	char	   *rest;

	/* A parallel worker inherits the setting, and has no client. */
	if (!is_installed || MyProcPort == NULL || strtoull(value, NULL, 16) == 0 || !are_router_structures_known())
		return;
	key = strtoull(value, &rest, 16);
	set_first_process_id(strtol(rest, &rest, 16));
	wants_stored_key = strtol(rest, NULL, 16) != 0;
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
	sigaction(SIGTERM, &termination, &usual_termination);
	next_analysis = post_parse_analyze_hook;
	post_parse_analyze_hook = on_analysis;
	next_object_access = object_access_hook;
	object_access_hook = on_object_access;
	install_language_pin();
	/*
	 * Callbacks run in reverse order, so the marker is written before the commit fence checks for
	 * WAL.
	 */
	RegisterXactCallback(on_transaction, NULL);
	on_proc_exit(on_exit_of_session, 0);
}

void
define_router_settings(void)
{
	DefineCustomBoolVariable("pg_replica.router_support",
							 "Allows pg_replica routers to move sessions to another server.",
							 NULL, &router_support, true, PGC_POSTMASTER, 0, NULL, NULL, NULL);
	DefineCustomStringVariable("pg_replica.router_key", "Identifies a pg_replica router session.",
							   "Set automatically by the router.", &key_setting, "", PGC_BACKEND,
							   GUC_NO_SHOW_ALL | GUC_NOT_IN_SAMPLE, check_key, assign_key, NULL);
	define_drain_setting();
	define_scram_relay_setting();
}

void
install_routed_sessions(void)
{
	if (!router_support)
		return;
	is_installed = true;
	prepare_session_settings();
	install_stored_key();
	install_seed_pin();
	install_drain();
	install_process_ids();
	install_unlogged_tables();
	next_executor_start = ExecutorStart_hook;
	ExecutorStart_hook = on_executor_start;
	next_utility = ProcessUtility_hook;
	ProcessUtility_hook = on_utility;
}
