/*
 * PostgreSQL's declarations for a session's client connection.
 *
 * Its headers would include those of Kerberos and OpenSSL, which a host need not have. We use
 * neither, and the fields of Port that we read come before any that depend on them.
 */
#ifndef PG_REPLICA_CLIENT_HOOKS_H
#define PG_REPLICA_CLIENT_HOOKS_H

#include "postgres.h"

#undef ENABLE_GSS
#undef USE_OPENSSL

#include "libpq/auth.h"
#include "libpq/libpq.h"
#include "miscadmin.h"

#endif
