/* The commit fence, which prevents a server without a lease from acknowledging commits. */
#ifndef PG_REPLICA_COMMIT_FENCE_H
#define PG_REPLICA_COMMIT_FENCE_H

/* GUC variable for pg_replica.commit_fence. */
extern bool commit_fence;

extern void define_commit_fence_setting(void);
extern void install_commit_fence(void);

/* reserved_names.c */
extern void install_reserved_names(void);

#endif
