/*
 * The commit fence: a server without a lease confirms no commit.
 *
 * The lease is checked twice. Before the commit record is written, a missing lease is an ordinary
 * error. But the lease can also end while the transaction commits, for example because all
 * processes were frozen. Nothing may raise an error then, so the second check is where the result
 * is sent to the client: instead of the result, the client gets an error that says that the outcome
 * is unknown, and the session ends.
 *
 * The second check also covers a commit whose wait for a standby was cancelled. PostgreSQL would
 * report it as successful, although a failover can lose it (confirmation.c).
 */
#include "postgres.h"

#include "access/xact.h"
#include "access/xlog.h"
#include "client_hooks.h"
#include "commit_fence.h"
#include "confirmation.h"
#include "executor/executor.h"
#include "lease.h"
#include "miscadmin.h"
#include "tcop/utility.h"
#include "utils/guc.h"
#include "utils/snapmgr.h"

bool		commit_fence = true;

/* Whether the next result that this session sends confirms a commit. */
static bool confirms_commit;

/* Whether the wait of that commit for standbys was cancelled. */
static bool wait_cancelled;

/* Whether this session began without a lease, and was made read-only. */
static bool began_without_lease;

/* Whether ReadyForQuery, the last message about a commit, waits to be sent. */
static bool ready_is_unsent;

/* Whether CommandComplete was put into the buffer after that commit. It may not have been sent. */
static bool success_is_buffered;

static const PQcommMethods *usual_methods;
static PQcommMethods checking_methods;

static void (*next_authentication) (struct Port *, int);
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
			 errmsg("cannot commit: this server has no valid lease, and another one may be the primary"),
			 errhint("Connect again with target_session_attrs=read-write.")));
}

static inline bool
may_not_confirm(void)
{
	return confirms_commit && commit_fence && (wait_cancelled || !has_lease());
}

/* What PostgreSQL does when a client has vanished: the session ends as soon as that is safe. */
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
	 * PostgreSQL sends the buffer as soon as it is full, so everything that follows a success is
	 * checked. Before that, an early check only allows a better error than a closed connection. It is
	 * worth its time if the commit has waited for a disk.
	 */
	bool		is_checked_later = type == 'C' && !success_is_buffered && !wait_cancelled &&
		synchronous_commit == SYNCHRONOUS_COMMIT_OFF;

	if (!is_checked_later && may_not_confirm())
	{
		/* An error message would be sent after what is in the buffer. */
		if (!is_result || success_is_buffered || CritSectionCount > 0 || IsTransactionState())
			return end_session();
		confirms_commit = false;
		ereport(FATAL,
				(errcode(ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN),
				 wait_cancelled ?
				 errmsg("the wait for a standby was cancelled during the commit") :
				 errmsg("the lease of this server ended during the commit"),
				 errdetail("The transaction is committed here, but a failover may lose it."),
				 errhint("Connect to the primary again, and check whether its changes are there.")));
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

/*
 * A transaction has committed, with the WAL up to `end`. From now on the session checks what it
 * sends. The success of earlier commits, in the same query or procedure, may not have been sent yet.
 */
static void
check_result(XLogRecPtr end, bool is_commit)
{
	bool		is_unconfirmed = lacks_confirmation(end, is_commit);

	/* Background processes have no client. */
	if (MyProcPort == NULL)
		return;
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
	wait_cancelled = (confirms_commit && wait_cancelled) || is_unconfirmed;
	success_is_buffered = confirms_commit && success_is_buffered;
	confirms_commit = true;
	ready_is_unsent = false;
}

static void
before_commit(bool has_xid)
{
	/* An INSERT can meet a row that became visible after its start. SET and SHOW take no snapshot. */
	if (FirstSnapshotSet)
		await_visible_commits();
	if (has_xid && must_refuse())
		refuse();
	/* A transaction that has written no WAL does not wait, for example one with temporary tables. */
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
		/* Its end is not known any more, but its record begins here. */
		check_result(ProcLastRecPtr + 1, false);
	end_confirmed_commit();
	if (commit_fence && (event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE))
		before_commit(has_xid);
}

/* Changes the default for sessions that have not chosen another one. */
static void
set_read_only(const char *value)
{
	SetConfigOption("default_transaction_read_only", value, PGC_SUSET, PGC_S_DYNAMIC_DEFAULT);
}

/*
 * A session that begins without a lease is read-only, as on a standby. libpq notices that and
 * connects to the next host if it needs to write.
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

/* Once there is a lease, such a session can write: from the next transaction on. */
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
	/* The query has its snapshot by now. */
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
			/* The error "does not exist" would tell a retry that its first attempt has succeeded. */
			await_visible_commits();
			if (must_refuse())
				refuse();
			begin_confirmed_commit();
		}
	}
	else if (!IsA(statement, VariableSetStmt) && must_refuse() && !RecoveryInProgress())
	{
		/* DROP DATABASE, for example, deletes files before it commits. */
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

void
define_commit_fence_setting(void)
{
	DefineCustomBoolVariable("pg_replica.commit_fence",
							 "Refuses commits while this server has no lease.",
							 "Turn it off for repairs only: without it, two servers may accept writes.",
							 &commit_fence, true, PGC_SUSET, 0, NULL, NULL, NULL);
}

void
install_commit_fence(void)
{
	install_confirmation();
	next_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = on_authentication;
	next_executor_start = ExecutorStart_hook;
	ExecutorStart_hook = on_executor_start;
	next_utility = ProcessUtility_hook;
	ProcessUtility_hook = on_utility;
	RegisterXactCallback(on_transaction, NULL);
}
