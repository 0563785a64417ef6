/*
 * Tracks session state that cannot move to another server. A session is pinned for as long as it
 * has such state.
 *
 * A statement that might create such state pins the session immediately. Only pinned sessions pay
 * for checking whether the state still exists.
 *
 * This is the inventory of the state that outlives a transaction. Review it for each new major version
 * of PostgreSQL, starting from DiscardAll(). The limits are listed in docs/applications/router.md.
 *
 * Reset by DISCARD ALL:
 *
 *   settings, role, session authorization   restored by session_settings.c
 *   protocol-level prepared statements      restored by statement_shapes.c
 *   cached plans                            rebuilt on demand
 *   SQL-level PREPARE, cursors WITH HOLD    pinned
 *   LISTEN, advisory locks                  pinned
 *   temporary objects                       pinned
 *   currval(), lastval()                    limit: both raise an error
 *   cached sequence values                  limit: skipped, as in any failover
 *
 * Not reset by DISCARD ALL:
 *
 *   startup options, login triggers         applied again by the new login
 *   replication origin                      pinned
 *   temporary replication slots             pinned
 *   backup begun by pg_backup_start()       pinned
 *   seed of random()                        pinned
 *   libraries from LOAD                     pinned
 *   variables of procedural languages       pinned by any function, trigger or DO block
 *   asynchronous commits                    pinned, because they may be lost
 *   contents of unlogged tables             pinned by unlogged_tables.c
 *   postgres_fdw connections                reopened on demand
 *   other state of C extensions (dblink)    limit
 *   custom settings that were reset         limit: undefined instead of empty
 *   process ID, per-backend statistics      limit; see also process_ids.c
 *
 * Large object descriptors, exported snapshots, other cursors and SET CONSTRAINTS end with their
 * transaction, and an open transaction never moves.
 */
#include "router.h"

#include "access/genam.h"
#include "access/table.h"
#include "access/xact.h"
#include "access/xlog.h"
#include "catalog/pg_depend.h"
#include "catalog/pg_language.h"
#include "catalog/pg_namespace.h"
#include "catalog/pg_proc.h"
#include "commands/defrem.h"
#include "commands/prepare.h"
#include "commands/tablecmds.h"
#include "executor/executor.h"
#include "miscadmin.h"
#include "replication/origin.h"
#include "replication/slot.h"
#include "setting_hooks.h"
#include "storage/proc.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/portal.h"
#include "utils/syscache.h"

#define SEED_PIN "has set the seed of random()"
#define LANGUAGE_PIN "has called a function in a language that keeps variables"

#if PG_VERSION_NUM >= 190000
#define HAS_ORIGIN() (replorigin_xact_state.origin != InvalidReplOriginId)
#define IS_OWN_SLOT(slot) ((slot)->active_proc == MyProcNumber)
#else
#define HAS_ORIGIN() (replorigin_session_origin != InvalidRepOriginId)
#define IS_OWN_SLOT(slot) ((slot)->active_pid == MyProcPid)
#endif

static const char *lasting_pin;
static bool listens;
static bool has_advisory_lock;
static int	cursors;
static int	sql_statements;

/* Whether the session has temporary objects now, and whether it will after the current commit. */
static bool has_temporary;
static bool will_have_temporary;

/* Spares all other sessions a scan of the replication slots for each row that they return. */
static bool may_have_created_slot;

static GucRealCheckHook usual_seed_check;
static needs_fmgr_hook_type next_function_lookup;

/* This needs no lock, because no other process can make a slot ours or take one from us. */
static bool
has_temporary_slot(void)
{
	for (int i = 0; i < max_replication_slots; i++)
	{
		ReplicationSlot *slot = &ReplicationSlotCtl->replication_slots[i];

		if (slot->in_use && IS_OWN_SLOT(slot) && slot->data.persistency == RS_TEMPORARY)
			return true;
	}
	return false;
}

/* Why the session cannot move; NULL if it can. */
const char *
why_pinned(void)
{
	if (has_used_unlogged_table())
		return "has used an unlogged table or sequence";
	if (listens)
		return "is listening for notifications";
	if (cursors > 0)
		return "has a cursor WITH HOLD";
	if (has_advisory_lock)
		return "has an advisory lock";
	if (sql_statements > 0)
		return "has a statement created with PREPARE";
	if (HAS_ORIGIN())
		return "has a replication origin";
	if (may_have_created_slot && has_temporary_slot())
		return "has a temporary replication slot";
	if (get_backup_status() != SESSION_BACKUP_NONE)
		return "has a backup in progress";
	return has_temporary || will_have_temporary ? "has temporary tables" : lasting_pin;
}

static void
count_down(void *count)
{
	(*(int *) count)--;
}

/* Counts an object until its memory context is freed, which covers every way of removing it. */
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

/* Unlike the object access hook, this one also sees triggers and the support functions of types. */
static bool
on_function_lookup(Oid function)
{
	if (function >= FirstNormalObjectId && may_keep_variables(function))
		lasting_pin = LANGUAGE_PIN;
	return next_function_lookup != NULL && next_function_lookup(function);
}

void
install_language_pin(void)
{
	next_function_lookup = needs_fmgr_hook;
	needs_fmgr_hook = on_function_lookup;
}

/* A DO block can set a variable and then fail, so it pins the session before it runs. */
void
pin_before_utility(Node *statement)
{
	ListCell   *cell;

	if (!IsA(statement, DoStmt))
		return;
	foreach(cell, ((DoStmt *) statement)->args)
	{
		DefElem    *option = lfirst(cell);

		if (strcmp(option->defname, "language") == 0 && strcmp(defGetString(option), "plpgsql") != 0)
			lasting_pin = LANGUAGE_PIN;
	}
}

/* Runs for SET, for set_config(), and for the SET clause of a function. */
static bool
check_seed(double *seed, void **extra, GucSource source)
{
	if (source == PGC_S_SESSION)
		lasting_pin = SEED_PIN;
	return usual_seed_check(seed, extra, source);
}

void
install_seed_pin(void)
{
	struct config_real *seed = BUILT_IN_SETTING(real, "seed");

	usual_seed_check = seed->check_hook;
	seed->check_hook = check_seed;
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
	static const Oid creating_slot[] = {
		F_PG_CREATE_PHYSICAL_REPLICATION_SLOT, F_PG_CREATE_LOGICAL_REPLICATION_SLOT,
		F_PG_COPY_PHYSICAL_REPLICATION_SLOT_NAME_NAME, F_PG_COPY_PHYSICAL_REPLICATION_SLOT_NAME_NAME_BOOL,
		F_PG_COPY_LOGICAL_REPLICATION_SLOT_NAME_NAME, F_PG_COPY_LOGICAL_REPLICATION_SLOT_NAME_NAME_BOOL,
		F_PG_COPY_LOGICAL_REPLICATION_SLOT_NAME_NAME_BOOL_NAME
	};

	for (int i = 0; i < lengthof(locking); i++)
		has_advisory_lock = has_advisory_lock || function == locking[i];
	for (int i = 0; i < lengthof(creating_slot); i++)
		may_have_created_slot = may_have_created_slot || function == creating_slot[i];
	if (function == F_SETSEED)
		lasting_pin = SEED_PIN;
}

static bool
has_objects(Oid schema)
{
	Relation	dependencies = table_open(DependRelationId, AccessShareLock);
	ScanKeyData keys[2];
	SysScanDesc scan;
	bool		is_found;

	/*
	 * Make the last statement's objects visible, and process ON COMMIT DROP, which would run too
	 * late.
	 */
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

/* Outside a transaction, only session-level locks remain, and no other process modifies these lists. */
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

/* Calls pg_listening_channels(), which is the only way that PostgreSQL exposes the channel list. */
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

/* Releases pins that no longer apply. Called after a request that leaves no transaction open. */
void
review_pins(void)
{
	has_advisory_lock = holds_locks();
	listens = listens && has_channels();
}
