/*
 * What a session has that cannot move to another server. Each pin lasts as long as its reason.
 *
 * A statement that may create such a thing pins the session at once. Whether the thing is still there
 * is looked up only for sessions that are pinned.
 */
#include "router.h"

#include "access/genam.h"
#include "access/table.h"
#include "access/xact.h"
#include "catalog/pg_depend.h"
#include "catalog/pg_language.h"
#include "catalog/pg_namespace.h"
#include "catalog/pg_proc.h"
#include "commands/prepare.h"
#include "commands/tablecmds.h"
#include "executor/executor.h"
#include "storage/proc.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/portal.h"
#include "utils/syscache.h"

#define SEED_PIN "has set the seed of random()"

static const char *lasting_pin;
static bool listens;
static bool has_advisory_lock;
static int	cursors;
static int	sql_statements;

/* Whether the session has temporary objects, and whether it has some after the running commit. */
static bool has_temporary;
static bool will_have_temporary;

/* Why the session cannot move; NULL if it can. */
const char *
why_pinned(void)
{
	if (has_used_unlogged_table())
		return "has used an unlogged table or sequence";
	if (listens)
		return "listens for notifications";
	if (cursors > 0)
		return "has a cursor WITH HOLD";
	if (has_advisory_lock)
		return "has an advisory lock";
	if (sql_statements > 0)
		return "has a statement from the SQL command PREPARE";
	return has_temporary || will_have_temporary ? "has temporary tables" : lasting_pin;
}

static void
count_down(void *count)
{
	(*(int *) count)--;
}

/* Counts an object for as long as its memory exists, in whichever way it is removed. */
static void
count_object(int *count, MemoryContext memory)
{
	MemoryContextCallback *callback = MemoryContextAlloc(memory, sizeof(*callback));

	*callback = (MemoryContextCallback) {.func = count_down,.arg = count};
	MemoryContextRegisterResetCallback(memory, callback);
	(*count)++;
}

void
pin_after_utility(Node *statement, NodeTag tag)
{
	if (tag == T_ListenStmt)
		listens = true;
	else if (tag == T_DeclareCursorStmt && (((DeclareCursorStmt *) statement)->options & CURSOR_OPT_HOLD))
		count_object(&cursors, GetPortalByName(((DeclareCursorStmt *) statement)->portalname)->portalContext);
	else if (tag == T_LoadStmt)
		lasting_pin = "has used LOAD";
	else if (tag == T_VariableSetStmt && ((VariableSetStmt *) statement)->kind == VAR_SET_VALUE &&
			 pg_strcasecmp(((VariableSetStmt *) statement)->name, "seed") == 0)
		lasting_pin = SEED_PIN;
	else if (tag == T_PrepareStmt)
		count_object(&sql_statements,
					 FetchPreparedStatement(((PrepareStmt *) statement)->name, true)->plansource->context);
}

/* Functions in Python, Perl and the like can keep variables for the whole session. */
static bool
may_keep_variables(Oid function)
{
	Oid			language = GetSysCacheOid1(PROCOID, Anum_pg_proc_prolang, ObjectIdGetDatum(function));

	return language >= FirstNormalObjectId && strcmp(get_language_name(language, false), "plpgsql") != 0;
}

/* These effects survive a rollback, so they pin the session before its transaction has ended. */
void
pin_before_function(Oid function)
{
	static const Oid locking[] = {
		F_PG_ADVISORY_LOCK_INT8, F_PG_ADVISORY_LOCK_INT4_INT4,
		F_PG_ADVISORY_LOCK_SHARED_INT8, F_PG_ADVISORY_LOCK_SHARED_INT4_INT4,
		F_PG_TRY_ADVISORY_LOCK_INT8, F_PG_TRY_ADVISORY_LOCK_INT4_INT4,
		F_PG_TRY_ADVISORY_LOCK_SHARED_INT8, F_PG_TRY_ADVISORY_LOCK_SHARED_INT4_INT4
	};

	for (int i = 0; i < lengthof(locking); i++)
		has_advisory_lock = has_advisory_lock || function == locking[i];
	if (function == F_SETSEED)
		lasting_pin = SEED_PIN;
	else if (function >= FirstNormalObjectId && may_keep_variables(function))
		lasting_pin = "has called a function in a language that keeps variables";
}

static bool
has_objects(Oid schema)
{
	Relation	dependencies = table_open(DependRelationId, AccessShareLock);
	ScanKeyData keys[2];
	SysScanDesc scan;
	bool		is_found;

	/* The last statement may have created one. Tables with ON COMMIT DROP would go only after this. */
	CommandCounterIncrement();
	if (!has_temporary)
		PreCommit_on_commit_actions();
	ScanKeyInit(&keys[0], Anum_pg_depend_refclassid, BTEqualStrategyNumber, F_OIDEQ, NamespaceRelationId);
	ScanKeyInit(&keys[1], Anum_pg_depend_refobjid, BTEqualStrategyNumber, F_OIDEQ, schema);
	scan = systable_beginscan(dependencies, DependReferenceIndexId, true, NULL, 2, keys);
	is_found = HeapTupleIsValid(systable_getnext(scan));
	systable_endscan(scan);
	table_close(dependencies, AccessShareLock);
	return is_found;
}

void
pin_at_transaction_end(XactEvent event)
{
	if (event == XACT_EVENT_COMMIT)
		has_temporary = will_have_temporary;
	will_have_temporary = event == XACT_EVENT_PRE_COMMIT &&
		OidIsValid(MyProc->tempNamespaceId) && has_objects(MyProc->tempNamespaceId);
	if ((event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE) &&
		TransactionIdIsValid(GetTopTransactionIdIfAny()) && synchronous_commit < SYNCHRONOUS_COMMIT_REMOTE_WRITE)
		lasting_pin = "has committed without waiting for standbys (synchronous_commit)";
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

/* Whether pg_listening_channels() returns a row. PostgreSQL exports the list in no other way. */
static bool
has_channels(void)
{
	ReturnSetInfo rows = {.type = T_ReturnSetInfo,.econtext = CreateStandaloneExprContext()};
	FmgrInfo	function;
	bool		has_row;

	LOCAL_FCINFO(call, 0);
	fmgr_info(F_PG_LISTENING_CHANNELS, &function);
	InitFunctionCallInfoData(*call, &function, 0, InvalidOid, NULL, (Node *) &rows);
	(void) FunctionCallInvoke(call);
	has_row = rows.isDone != ExprEndResult;
#if PG_VERSION_NUM >= 190000
	/* The function scans a hash table. An unfinished scan would send the client a warning. */
	while (rows.isDone != ExprEndResult)
		(void) FunctionCallInvoke(call);
#endif
	FreeExprContext(rows.econtext, true);
	return has_row;
}

/* At the end of a request that leaves no transaction open. */
void
review_pins(void)
{
	has_advisory_lock = holds_locks();
	listens = listens && has_channels();
}
