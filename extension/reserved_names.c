/*
 * Reserves the names by which PostgreSQL and the node identify trusted sessions.
 *
 * PostgreSQL identifies a synchronous standby only by its application_name, so any role with
 * REPLICATION could impersonate one and confirm commits that no member has received (invariant I3).
 * Similarly, the node recognizes its own sessions by their process titles, which start with
 * "walsender" followed by the role name.
 */
#include "postgres.h"

#include "commit_fence.h"
#include "miscadmin.h"
#include "replication/walsender.h"
#include "setting_hooks.h"

#define STANDBY_PREFIX "pg_replica_n"

/* Whether this session has logged in as a member. */
static bool is_member;

static GucStringCheckHook usual_name_check;
static GucStringCheckHook usual_role_check;

/* Runs however the name is set: in the startup packet or its options, by ALTER ROLE, or by SET. */
static bool
check_name(char **name, void **extra, GucSource source)
{
	if (am_walsender && !is_member && pg_strncasecmp(*name, STANDBY_PREFIX, strlen(STANDBY_PREFIX)) == 0)
	{
		GUC_check_errdetail("Names that begin with \"%s\" are reserved for the cluster's standbys.", STANDBY_PREFIX);
		return false;
	}
	return usual_name_check(name, extra, source);
}

/* PostgreSQL sets session_authorization after authentication, but before applying client settings. */
static bool
check_login(char **role, void **extra, GucSource source)
{
	if (*role != NULL && MyProcPort != NULL && IsInitProcessingMode() && source == PGC_S_OVERRIDE)
	{
		is_member = strcmp(*role, "replica_streamer") == 0;
		if (strcmp(*role, "walsender") == 0 || strstr(*role, "walsender ") == *role ||
			(strstr(*role, "replica_") == *role && strchr(*role, ' ') != NULL))
			ereport(FATAL, (errcode(ERRCODE_RESERVED_NAME),
							errmsg("pg_replica reserves the role name \"%s\"; rename the role", *role)));
	}
	return usual_role_check(role, extra, source);
}

/* Returns the previous check hook. */
static GucStringCheckHook
replace_check(const char *name, GucStringCheckHook check)
{
	struct config_string *string = BUILT_IN_SETTING(string, name);
	GucStringCheckHook usual = string->check_hook;

	string->check_hook = check;
	return usual;
}

void
install_reserved_names(void)
{
	usual_name_check = replace_check("application_name", check_name);
	usual_role_check = replace_check("session_authorization", check_login);
}
