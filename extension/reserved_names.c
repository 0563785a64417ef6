/*
 * Names that no client may take, because PostgreSQL or the node decides by them.
 *
 * PostgreSQL counts every walsender with a standby's application_name as that standby. So a role with
 * REPLICATION could confirm commits that no member has (I3). And the node knows its own sessions by
 * their process titles, which begin with "walsender" and the role.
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

/* It runs for every way to set the name: the login, its options, ALTER ROLE, and SET. */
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

/* PostgreSQL sets session_authorization after the authentication, and before the client's settings. */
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

/* Returns the check that the setting had. */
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
