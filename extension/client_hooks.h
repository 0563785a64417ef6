/*
 * Hooks for a session's client connection. The declarations are copied from libpq/libpq.h and
 * libpq/auth.h, because including those files would require the Kerberos headers. They are
 * identical in PostgreSQL 14 to 18.
 */
#ifndef PG_REPLICA_CLIENT_HOOKS_H
#define PG_REPLICA_CLIENT_HOOKS_H

#include "postgres.h"

#include "miscadmin.h"

typedef struct
{
	void		(*comm_reset) (void);
	int			(*flush) (void);
	int			(*flush_if_writable) (void);
	bool		(*is_send_pending) (void);
	int			(*putmessage) (char type, const char *message, size_t length);
	void		(*putmessage_noblock) (char type, const char *message, size_t length);
} PQcommMethods;

extern PGDLLIMPORT const PQcommMethods *PqCommMethods;
extern PGDLLIMPORT void (*ClientAuthentication_hook) (struct Port *port, int status);

#endif
