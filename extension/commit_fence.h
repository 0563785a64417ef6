/* The commit fence, which makes the clients of a primary without a lease wait. */
#ifndef PG_REPLICA_COMMIT_FENCE_H
#define PG_REPLICA_COMMIT_FENCE_H

#include "access/xlogdefs.h"
#include "port/atomics.h"

/* GUC variable for pg_replica.commit_fence. */
extern bool commit_fence;

/* What the observer reports about commits. In shared memory. */
typedef struct
{
	/* The number of commits by clients on TCP connections. */
	pg_atomic_uint64 count;
	/* See last_commit_lsn(). */
	pg_atomic_uint64 last_end;
} CommitFacts;

extern CommitFacts *commit_facts __attribute__((visibility("hidden")));

/* The end of the last commit that a successor must have (invariant I14). Only for the observer. */
extern XLogRecPtr last_commit_lsn(XLogRecPtr flushed);

/* Waits for as long as this server is a primary without a lease. Raises an error if interrupted. */
extern void await_lease(void);

extern void define_commit_fence_settings(void);
extern void install_commit_fence(void);

#endif
