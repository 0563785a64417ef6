/* Tracks whether the standbys have confirmed a session's own commits and those it has seen. */
#ifndef PG_REPLICA_CONFIRMATION_H
#define PG_REPLICA_CONFIRMATION_H

#include "postgres.h"

#include "access/xlogdefs.h"

/* The flag that makes commits wait for standbys. The checkpointer sets it from synchronous_standby_names. */
extern bool are_standbys_defined(void);

/* Call these two around a commit that has written WAL. The second is harmless without the first. */
extern void begin_confirmed_commit(void);
extern void end_confirmed_commit(void);

/* Whether the wait ended before WAL up to `end` was confirmed. Call between the two functions above. */
extern bool is_missing_confirmation(XLogRecPtr end, bool is_commit);

/* Waits until the standbys have confirmed every commit that this session may have seen. */
extern void await_visible_commits(void);

extern void install_confirmation(void);

/* Whether this session has lowered synchronous_commit, although the cluster requires standbys. */
extern bool skips_standbys(void);

/* The end of the last interrupted commit if clients can read it, and otherwise zero. */
extern XLogRecPtr readable_unconfirmed_end(void);

#endif
