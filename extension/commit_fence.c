/*
 * The commit fence, which prevents a server without a lease from acknowledging commits.
 *
 * The lease is checked twice. Before the commit record is written, a missing lease is an ordinary
 * error. However, the lease can also expire during the commit, for example because all processes
 * were frozen. It is too late to abort at that point, so the second check runs when the result is
 * sent to the client. The client then receives an error saying that the outcome is unknown, and the
 * session is terminated.
 *
 * The second check also covers a commit whose wait for synchronous replication was canceled.
 * PostgreSQL would report success, even though a failover could lose the commit (see
 * confirmation.c).
 */
#include "postgres.h"

#include <sys/mman.h>

#include "access/xact.h"
#include "access/xlog.h"
#include "client_hooks.h"
#include "commit_fence.h"
#include "confirmation.h"
#include "executor/executor.h"
#include "lease.h"
#include "miscadmin.h"
#include "sessions.h"
#include "tcop/utility.h"
#include "utils/backend_status.h"
#include "utils/guc.h"
#include "utils/snapmgr.h"

bool		commit_fence = true;

CommitFacts *commit_facts;

/* Whether the next result sent by this session acknowledges a commit. */
static bool confirms_commit;

/* Whether that commit's wait for synchronous replication was canceled. */
static bool wait_canceled;

/* Whether this session was made read-only because the server had no lease at login. */
static bool began_without_lease;

/* Whether the ReadyForQuery that follows the commit is still in the send buffer. */
static bool ready_is_unsent;

/* Whether a CommandComplete has been buffered since the commit, and may still be unsent. */
static bool success_is_buffered;

static const PQcommMethods *usual_methods;
static PQcommMethods checking_methods;

static ClientAuthentication_hook_type next_authentication;
static ExecutorStart_hook_type next_executor_start;
static ProcessUtility_hook_type next_utility;

static inline bool
must_refuse(void)
{
	return commit_fence && !has_lease();
}

static void
refuse(void)
{
	ereport(ERROR,
			(errcode(ERRCODE_READ_ONLY_SQL_TRANSACTION),
			 errmsg("cannot commit because this server has no valid lease"),
			 errdetail("Another member may have become the primary."),
			 errhint("Reconnect with target_session_attrs=read-write.")));
}

static inline bool
may_not_confirm(void)
{
	return confirms_commit && commit_fence && (wait_canceled || !has_lease());
}

/* Simulates a lost client connection, so that the session exits at the next safe point. */
static int
end_session(void)
{
	ClientConnectionLost = true;
	InterruptPending = true;
	return EOF;
}

static int
checked_flush(void)
{
	int			result;

	if (may_not_confirm())
		return end_session();
	result = usual_methods->flush();
	success_is_buffered = false;
	if (ready_is_unsent)
		confirms_commit = ready_is_unsent = false;
	return result;
}

static int
checked_flush_if_writable(void)
{
	return may_not_confirm() ? end_session() : usual_methods->flush_if_writable();
}

static int
checked_putmessage(char type, const char *message, size_t length)
{
	/* CommandComplete or ReadyForQuery. */
	bool		is_result = type == 'C' || type == 'Z';

	/*
	 * PostgreSQL flushes the send buffer whenever it fills up, so once a success message is
	 * buffered, every later message must be checked. Until then, checking here rather than at the
	 * flush merely gives the client a proper error instead of a closed connection. That is only
	 * worth the overhead if the commit has already waited for the disk.
	 */
	bool		is_checked_later = type == 'C' && !success_is_buffered && !wait_canceled &&
		synchronous_commit == SYNCHRONOUS_COMMIT_OFF;

	if (!is_checked_later && may_not_confirm())
	{
		/* Sending an error would also flush any buffered success message. */
		if (!is_result || success_is_buffered || CritSectionCount > 0 || IsTransactionState())
			return end_session();
		confirms_commit = false;
		ereport(FATAL,
				(errcode(ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN),
				 wait_canceled ?
				 errmsg("the wait for a standby was canceled during the commit") :
				 errmsg("this server's lease expired during the commit"),
				 errdetail("The transaction has committed locally, but might be lost in a failover."),
				 errhint("Reconnect to the primary and check whether the transaction took effect.")));
	}
	ready_is_unsent = ready_is_unsent || (confirms_commit && type == 'Z');
	success_is_buffered = success_is_buffered || (confirms_commit && type == 'C');
	return usual_methods->putmessage(type, message, length);
}

static void
checked_putmessage_noblock(char type, const char *message, size_t length)
{
	if (may_not_confirm())
		end_session();
	else
		usual_methods->putmessage_noblock(type, message, length);
}

static void
note_commit_end(XLogRecPtr end)
{
	uint64		known = pg_atomic_read_u64(&commit_facts->last_end);

	while (known < end && !pg_atomic_compare_exchange_u64(&commit_facts->last_end, &known, end))
		continue;
}

/*
 * Starts checking outgoing messages after a commit whose WAL ends at `end`. The results of earlier
 * commits in the same query or procedure may still be unsent.
 */
static void
check_result(XLogRecPtr end, bool is_commit)
{
	bool		is_unconfirmed = is_missing_confirmation(end, is_commit);

	/* Background processes have no client. */
	if (MyProcPort == NULL)
		return;
	/* A commit over a Unix socket does not show that the port is reachable. */
	if (!is_internal_session && MyBEEntry->st_clientaddr.addr.ss_family != AF_UNIX && !is_unconfirmed)
		pg_atomic_fetch_add_u64(&commit_facts->count, 1);
	/* This precedes the check of the lease, so the observer cannot miss an acknowledged commit. */
	note_commit_end(end);
	if (usual_methods == NULL)
	{
		usual_methods = PqCommMethods;
		checking_methods = *usual_methods;
		checking_methods.flush = checked_flush;
		checking_methods.flush_if_writable = checked_flush_if_writable;
		checking_methods.putmessage = checked_putmessage;
		checking_methods.putmessage_noblock = checked_putmessage_noblock;
		PqCommMethods = &checking_methods;
	}
	wait_canceled = (confirms_commit && wait_canceled) || is_unconfirmed;
	success_is_buffered = confirms_commit && success_is_buffered;
	confirms_commit = true;
	ready_is_unsent = false;
}

static void
before_commit(bool has_xid)
{
	/*
	 * An INSERT can conflict with a row that became visible after the statement started, so wait
	 * again here. SET and SHOW are exempt because they take no snapshot.
	 */
	if (FirstSnapshotSet)
		await_visible_commits();
	if (has_xid && must_refuse())
		refuse();
	/* A transaction that wrote no WAL (say, only to temporary tables) does not wait for standbys. */
	if (has_xid && XactLastRecEnd != 0)
		begin_confirmed_commit();
}

static void
on_transaction(XactEvent event, void *unused)
{
	bool		has_xid = commit_fence && TransactionIdIsValid(GetTopTransactionIdIfAny());

	if (has_xid && event == XACT_EVENT_COMMIT)
		check_result(XactLastCommitEnd, true);
	else if (has_xid && event == XACT_EVENT_PREPARE)
		/* The end of the PREPARE record is no longer available, so use its start. */
		check_result(ProcLastRecPtr + 1, false);
	end_confirmed_commit();
	if (commit_fence && (event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE))
		before_commit(has_xid);
}

/* Changes only the default, so that an explicit setting still takes precedence. */
static void
set_read_only(const char *value)
{
	SetConfigOption("default_transaction_read_only", value, PGC_SUSET, PGC_S_DYNAMIC_DEFAULT);
}

/*
 * A session that starts while the server has no lease is read-only, as on a standby. With
 * target_session_attrs=read-write, libpq detects this and tries the next host.
 */
static void
on_authentication(struct Port *port, int status)
{
	if (next_authentication)
		next_authentication(port, status);
	if (must_refuse() && !RecoveryInProgress())
	{
		began_without_lease = true;
		set_read_only("on");
	}
}

/* Makes such a session writable again, starting with its first transaction under a valid lease. */
static void
allow_writes_again(void)
{
	/* In a transaction block, the client may have chosen READ ONLY. */
	if (!began_without_lease || IsTransactionBlock() || IsInParallelMode() || !has_lease())
		return;
	began_without_lease = false;
	set_read_only("off");
	XactReadOnly = DefaultXactReadOnly;
}

static void
on_executor_start(QueryDesc *query, int flags)
{
	allow_writes_again();
	/* The query has already taken its snapshot. */
	if (commit_fence)
		await_visible_commits();
	if (next_executor_start)
		next_executor_start(query, flags);
	else
		standard_ExecutorStart(query, flags);
}

static void
on_utility(PlannedStmt *planned, const char *text, bool read_only_tree,
		   ProcessUtilityContext context, ParamListInfo parameters, QueryEnvironment *environment,
		   DestReceiver *destination, QueryCompletion *completion)
{
	Node	   *statement = planned->utilityStmt;
	bool		was_writable = false;
	bool		ends_prepared = false;
	bool		is_commit = false;

	allow_writes_again();
	if (IsA(statement, TransactionStmt))
	{
		/* The transaction that runs these commands has no XID of its own. */
		TransactionStmtKind kind = ((TransactionStmt *) statement)->kind;

		is_commit = kind == TRANS_STMT_COMMIT_PREPARED;
		ends_prepared = commit_fence && (is_commit || kind == TRANS_STMT_ROLLBACK_PREPARED);
		if (ends_prepared)
		{
			/*
			 * A retrying client would take "does not exist" to mean that its first attempt
			 * succeeded.
			 */
			await_visible_commits();
			if (must_refuse())
				refuse();
			begin_confirmed_commit();
		}
	}
	else if (!IsA(statement, VariableSetStmt) && must_refuse() && !RecoveryInProgress())
	{
		/*
		 * A check at commit would be too late for commands like DROP DATABASE, which delete files
		 * first.
		 */
		was_writable = !XactReadOnly;
		XactReadOnly = true;
	}
	if (next_utility)
		next_utility(planned, text, read_only_tree, context, parameters, environment, destination,
					 completion);
	else
		standard_ProcessUtility(planned, text, read_only_tree, context, parameters, environment,
								destination, completion);
	if (was_writable)
		XactReadOnly = false;
	if (ends_prepared)
		check_result(XactLastRecEnd, is_commit);
}

static const char *
show_state(void)
{
	return RecoveryInProgress() ? "standby" : has_lease() ? "primary" : "fenced";
}

void
define_commit_fence_settings(void)
{
	static char *state;

	/* A setting rather than a function, so that a standby's node can read it without a database. */
	DefineCustomStringVariable("pg_replica.state",
							   "Shows whether this server is a primary, a standby, or a fenced primary without a lease.",
							   NULL, &state, "", PGC_INTERNAL, 0, NULL, NULL, show_state);
	DefineCustomBoolVariable("pg_replica.commit_fence",
							 "Refuses commits while this server has no lease.",
							 "Disable this only for repairs, because two servers could then accept writes.",
							 &commit_fence, true, PGC_SUSET, 0, NULL, NULL, NULL);
}

void
install_commit_fence(void)
{
	commit_facts = mmap(NULL, sizeof(*commit_facts), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	if (commit_facts == MAP_FAILED)
		ereport(FATAL, (errmsg("could not map shared memory for pg_replica: %m")));
	install_confirmation();
	next_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = on_authentication;
	next_executor_start = ExecutorStart_hook;
	ExecutorStart_hook = on_executor_start;
	next_utility = ProcessUtility_hook;
	ProcessUtility_hook = on_utility;
	RegisterXactCallback(on_transaction, NULL);
}
