/*
 * Detects whether a routed session has used an unlogged table or sequence.
 *
 * The next primary has none of their contents. A job that loads a staging table, moves, and then
 * replaces a regular table with the staging table's rows would destroy data without seeing an error.
 *
 * PostgreSQL has no hook for opening a relation, so two sources are combined:
 *
 * - The range table of every query and COPY, with views and partitioned tables already expanded. This
 *   covers reads in transactions that roll back, and queries in functions that parallel workers run.
 * - The locks held at commit. These also cover what no range table lists: the partition to which a
 *   row was routed, nextval(), DDL, and functions written in C.
 *
 * Each costs one catalog cache lookup per relation, until the first unlogged one is found.
 */
#include "router.h"

#include <sys/mman.h>

#include "access/htup_details.h"
#include "access/parallel.h"
#include "catalog/pg_class.h"
#include "executor/executor.h"
#include "miscadmin.h"
#include "postmaster/postmaster.h"
#include "storage/lmgr.h"
#include "storage/proc.h"
#include "utils/syscache.h"

/* The layout of PGPROC.fpLockBits, which is private to PostgreSQL's lock.c. */
#define BITS_PER_SLOT 3
#define SLOT_MASK ((1 << BITS_PER_SLOT) - 1)
#if PG_VERSION_NUM >= 180000
#define SLOT_GROUPS FastPathLockGroupsPerBackend
#define SLOTS_PER_GROUP FP_LOCK_SLOTS_PER_GROUP
#define BITS_OF_GROUP(group) MyProc->fpLockBits[group]
#else
#define SLOT_GROUPS 1
#define SLOTS_PER_GROUP FP_LOCK_SLOTS_PER_BACKEND
#define BITS_OF_GROUP(group) MyProc->fpLockBits
#endif

/* One flag per PGPROC. They are in shared memory so that a parallel worker can set its leader's. */
static volatile bool *flags;

static bool is_watching;
static ExecutorCheckPerms_hook_type next_permission_check;

static volatile bool *
session_flag(void)
{
	PGPROC	   *session = IsParallelWorker() ? MyProc->lockGroupLeader : MyProc;

	return &flags[session - ProcGlobal->allProcs];
}

/* Called after login. Login triggers are ignored, because they run again when the session moves. */
void
watch_unlogged_tables(void)
{
	*session_flag() = false;
	is_watching = true;
}

bool
has_used_unlogged_table(void)
{
	return is_watching && *session_flag();
}

static void
note_relation(Oid relation)
{
	HeapTuple	row;

	if (relation < FirstNormalObjectId || *session_flag())
		return;
	row = SearchSysCache1(RELOID, ObjectIdGetDatum(relation));
	/* The transaction may have dropped the relation. */
	if (!HeapTupleIsValid(row))
		return;
	if (((Form_pg_class) GETSTRUCT(row))->relpersistence == RELPERSISTENCE_UNLOGGED)
		*session_flag() = true;
	ReleaseSysCache(row);
}

static List *
fast_path_relations(void)
{
	List	   *relations = NIL;

	LWLockAcquire(&MyProc->fpInfoLock, LW_SHARED);
	for (int group = 0; group < SLOT_GROUPS; group++)
	{
		int			slot = group * SLOTS_PER_GROUP;

		for (uint64 bits = BITS_OF_GROUP(group); bits != 0; bits >>= BITS_PER_SLOT, slot++)
			if (bits & SLOT_MASK)
				relations = lappend_oid(relations, MyProc->fpRelId[slot]);
	}
	LWLockRelease(&MyProc->fpInfoLock);
	return relations;
}

/* This process's next entry in a partition of the lock table, or its first if `after` is NULL. */
static PROCLOCK *
next_lock(int partition, PROCLOCK *after)
{
#if PG_VERSION_NUM >= 160000
	dlist_node *head = &MyProc->myProcLocks[partition].head;
	dlist_node *next = after ? after->procLink.next : head->next;

	return next == head ? NULL : dlist_container(PROCLOCK, procLink, next);
#else
	SHM_QUEUE  *head = &MyProc->myProcLocks[partition];

	return (PROCLOCK *) SHMQueueNext(head, after ? &after->procLink : head, offsetof(PROCLOCK, procLink));
#endif
}

/*
 * Another process can transfer a lock from our fast path to the lock table at any time, but never the
 * other way. Reading the fast path first therefore misses nothing, and makes it safe to skip an empty
 * partition without locking it, as LockReleaseAll() does.
 */
static List *
locked_relations(void)
{
	List	   *relations = fast_path_relations();

	for (int partition = 0; partition < NUM_LOCK_PARTITIONS; partition++)
	{
		if (next_lock(partition, NULL) == NULL)
			continue;
		LWLockAcquire(LockHashPartitionLockByIndex(partition), LW_SHARED);
		for (PROCLOCK *held = next_lock(partition, NULL); held != NULL; held = next_lock(partition, held))
			if (held->tag.myLock->tag.locktag_type == LOCKTAG_RELATION)
				relations = lappend_oid(relations, held->tag.myLock->tag.locktag_field2);
		LWLockRelease(LockHashPartitionLockByIndex(partition));
	}
	return relations;
}

/* Takes a lock, and checks that locked_relations() finds it. No relation has this OID. */
bool
can_read_own_locks(void)
{
	const Oid	probe = FirstNormalObjectId - 1;
	bool		is_found;

	LockRelationOid(probe, AccessShareLock);
	is_found = list_member_oid(locked_relations(), probe);
	UnlockRelationOid(probe, AccessShareLock);
	return is_found;
}

/* Called before a commit, while the catalogs can still be read. */
void
note_locked_unlogged_tables(void)
{
	List	   *relations = has_used_unlogged_table() ? NIL : locked_relations();
	ListCell   *cell;

	foreach(cell, relations)
		note_relation(lfirst_oid(cell));
	list_free(relations);
}

static void
note_range_table(List *range_table)
{
	ListCell   *cell;

	if (!is_watching && !IsParallelWorker())
		return;
	foreach(cell, range_table)
	{
		RangeTblEntry *entry = lfirst(cell);

		if (entry->rtekind == RTE_RELATION)
			note_relation(entry->relid);
	}
}

#if PG_VERSION_NUM >= 160000
static bool
on_permission_check(List *range_table, List *permissions, bool raises_error)
{
	note_range_table(range_table);
	return next_permission_check == NULL || next_permission_check(range_table, permissions, raises_error);
}
#else
static bool
on_permission_check(List *range_table, bool raises_error)
{
	note_range_table(range_table);
	return next_permission_check == NULL || next_permission_check(range_table, raises_error);
}
#endif

void
install_unlogged_tables(void)
{
	/* The number of processes is not known yet, and untouched pages cost nothing. */
	flags = mmap(NULL, MAX_BACKENDS * sizeof(*flags), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	if (flags == MAP_FAILED)
		ereport(FATAL, (errmsg("could not map shared memory for pg_replica: %m")));
	next_permission_check = ExecutorCheckPerms_hook;
	ExecutorCheckPerms_hook = on_permission_check;
}
