/* The commit fence, which prevents a server without a lease from acknowledging commits. */
#ifndef PG_REPLICA_COMMIT_FENCE_H
#define PG_REPLICA_COMMIT_FENCE_H

#include "port/atomics.h"

/* GUC variable for pg_replica.commit_fence. */
extern bool commit_fence;

/* What the observer reports about commits. In shared memory. */
typedef struct
{
	/* The number of commits by clients on TCP connections. */
	pg_atomic_uint64 count;
	/* The end of the last commit record that may have been acknowledged to any session. */
	pg_atomic_uint64 last_end;
} CommitFacts;

extern CommitFacts *commit_facts __attribute__((visibility("hidden")));

extern void define_commit_fence_settings(void);
extern void install_commit_fence(void);

#endif
