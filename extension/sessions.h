/* Who runs which session. See sessions.c. */
#ifndef PG_REPLICA_SESSIONS_H
#define PG_REPLICA_SESSIONS_H

#include "postgres.h"

/* Whether this session has logged in as the local node or as another member. */
extern bool is_internal_session;

extern void define_walsender_setting(void);
extern void install_session_hooks(void);
extern void copy_walsender_name(int pid, char name[NAMEDATALEN]);
extern bool has_remote_clients(void);
extern void set_awaits_answer(bool awaits_answer);
extern void signal_remote_clients(int signal, int count);
extern int	terminate_client_backends(void);
extern int	terminate_all_sessions(void);
extern void terminate_stalled_walsenders(void);

#endif
