/*
 * The settings of a session, in a form from which another server can restore them.
 *
 * They are read from the server's own table. The view pg_settings lacks the role, and settings such
 * as app.tenant, on which row-level security may depend.
 *
 * A description is a sorted list of entries "Sname=value", each ended by a zero byte. An entry that
 * begins with D is a default of the role or the database. It is not restored, but the router notices
 * if it has changed since the login.
 */
#include "router.h"

#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/guc_tables.h"

/* These end with the transaction, or have no value that could be read. */
static const char *const passing[] = {
	"seed", "transaction_deferrable", "transaction_isolation", "transaction_read_only"
};

/* These take rights away, so they are restored last, in this order. */
static const char *const identities[] = {"session_authorization", "role"};

#define FOR_EACH_ENTRY(entry, text, length) \
	for (char *entry = (text); entry < (text) + (length); entry += strlen(entry) + 1)

/* A session with more settings is pinned. They are compared after every request. */
#define SETTINGS_MAX 1000
#define SETTINGS_BYTES_MAX (64 * 1024)

#if PG_VERSION_NUM >= 160000
/*
 * From version 16 on, get_guc_variables() sorts all settings, which is too slow for every statement.
 * PostgreSQL has two short lists, but exports neither.
 *
 * The list of the settings that differ from their defaults is a ring, and its head is the only link
 * that belongs to no setting. The list of those that the transaction has set begins with the one
 * that was set last, so setting the probe leads there.
 */
#define PROBE "pg_replica.probe"

static dlist_node *changed_settings;
static struct config_generic *probe;
static bool probe_value;

void
prepare_session_settings(void)
{
	int			count;
	struct config_generic **all;
	bool		is_setting = true;

	DefineCustomBoolVariable(PROBE, "Has no effect.", NULL, &probe_value, false, PGC_INTERNAL,
							 GUC_NO_SHOW_ALL, NULL, NULL, NULL);
	all = get_guc_variables(&count);
	for (int i = 0; i < count; i++)
	{
		if (all[i]->source != PGC_S_DEFAULT)
			changed_settings = &all[i]->nondef_link;
		if (strcmp(all[i]->name, PROBE) == 0)
			probe = all[i];
	}
	while (is_setting)
	{
		changed_settings = changed_settings->next;
		is_setting = false;
		for (int i = 0; i < count; i++)
			is_setting = is_setting || changed_settings == &all[i]->nondef_link;
	}
	pfree(all);
}

#define FOR_EACH_CHANGED(setting) \
	for (dlist_node *link = changed_settings->next; link != changed_settings && \
		 (setting = dlist_container(struct config_generic, nondef_link, link)); link = link->next)

#define FOR_EACH_SET_IN_TRANSACTION(setting) \
	(void) set_config_option(PROBE, "on", PGC_INTERNAL, PGC_S_SESSION, GUC_ACTION_LOCAL, true, 0, false); \
	for (slist_node *link = probe->stack_link.next; link != NULL && \
		 (setting = slist_container(struct config_generic, stack_link, link)); link = link->next)
#else
void
prepare_session_settings(void)
{
}

#define FOR_EACH_CHANGED(setting) \
	for (struct config_generic **next = get_guc_variables(), **end = next + GetNumConfigOptions(); \
		 next < end && (setting = *next); next++)

#define FOR_EACH_SET_IN_TRANSACTION(setting) FOR_EACH_CHANGED(setting) if (setting->stack != NULL)
#endif

static bool
is_among(const char *name, const char *const *names, int count)
{
	for (int i = 0; i < count; i++)
		if (strcmp(name, names[i]) == 0)
			return true;
	return false;
}

static inline bool
is_described(struct config_generic *setting)
{
	bool		is_default = setting->source >= PGC_S_GLOBAL && setting->source <= PGC_S_DATABASE_USER;

	return (is_default || setting->source == PGC_S_SESSION) && setting->context >= PGC_SUSET &&
		!is_among(setting->name, passing, lengthof(passing));
}

static int
compare_names(const ListCell *left, const ListCell *right)
{
	return strcmp(((struct config_generic *) lfirst(left))->name,
				  ((struct config_generic *) lfirst(right))->name);
}

static bool
is_entry_of(const char *entry, const char *name)
{
	return strncmp(entry + 1, name, strlen(name)) == 0 && entry[1 + strlen(name)] == '=';
}

static char
kind_of(struct config_generic *setting)
{
	return setting->source == PGC_S_SESSION ? 'S' : 'D';
}

static const char *
value_of(struct config_generic *setting)
{
	const char *value = GetConfigOption(setting->name, false, false);

	/* PostgreSQL shows only six digits. */
	if (setting->vartype == PGC_REAL)
#if PG_VERSION_NUM >= 190000
		value = psprintf("%.17g", *setting->_real.variable);
#else
		value = psprintf("%.17g", *((struct config_real *) setting)->variable);
#endif
	/* Any client can ask for the description, and SHOW may refuse it this value. */
	return value && !(setting->flags & GUC_SUPERUSER_ONLY) ? value : "";
}

/* Describes the settings outside a transaction. Returns false if they are too large, or secret. */
bool
describe_settings(StringInfo described)
{
	struct config_generic *setting;
	List	   *settings = NIL;
	ListCell   *cell;

	FOR_EACH_CHANGED(setting)
		if (is_described(setting))
			settings = lappend(settings, setting);
	if (list_length(settings) > SETTINGS_MAX)
		return false;
	list_sort(settings, compare_names);
	resetStringInfo(described);
	/* Roles are found by their names, which others may have by then. */
	appendStringInfo(described, "DIDs=%u %u%c", GetSessionUserId(), GetOuterUserId(), '\0');
	foreach(cell, settings)
	{
		const char *value = value_of(setting = lfirst(cell));

		if (described->len + strlen(setting->name) + strlen(value) > SETTINGS_BYTES_MAX ||
			(kind_of(setting) == 'S' && (setting->flags & GUC_SUPERUSER_ONLY)))
			return false;
		appendStringInfo(described, "%c%s=%s%c", kind_of(setting), setting->name, value, '\0');
	}
	return true;
}

static bool
differs_from(StringInfo described, struct config_generic *setting)
{
	FOR_EACH_ENTRY(entry, described->data, described->len)
		if (is_entry_of(entry, setting->name))
			return !is_described(setting) || entry[0] != kind_of(setting) ||
				strcmp(entry + strlen(setting->name) + 2, value_of(setting)) != 0;
	return is_described(setting);
}

/* Whether the commit that is about to happen leaves other settings than those described. */
bool
commit_changes_settings(StringInfo described)
{
	struct config_generic *setting;

	FOR_EACH_SET_IN_TRANSACTION(setting)
	{
		CHECK_FOR_INTERRUPTS();
		if (setting->stack->state == GUC_LOCAL || is_among(setting->name, passing, lengthof(passing)))
			continue;
		/* After SET and then SET LOCAL, the value that lasts is hidden. */
		if (setting->stack->state == GUC_SET_LOCAL || differs_from(described, setting))
			return true;
	}
	return false;
}

/* Does what SET would do, with the rights of the session. */
static void
restore_entry(const char *entry)
{
	const char *equals = strchr(entry, '=');

	if (entry[0] == 'S' && equals != NULL)
		(void) set_config_option(pnstrdup(entry + 1, equals - entry - 1), equals + 1,
								 superuser() ? PGC_SUSET : PGC_USERSET, PGC_S_SESSION,
								 GUC_ACTION_SET, true, 0, false);
}

/* Applies a description, which is given in hexadecimal digits. */
void
restore_settings(const char *hex)
{
	char	   *text = palloc0(strlen(hex) / 2 + 1);
	uint64		length = hex_decode(hex, strlen(hex), text);

	FOR_EACH_ENTRY(entry, text, length)
		if (entry[0] != '\0' && !is_entry_of(entry, identities[0]) && !is_entry_of(entry, identities[1]))
			restore_entry(entry);
	for (int i = 0; i < lengthof(identities); i++)
		FOR_EACH_ENTRY(entry, text, length)
			if (entry[0] != '\0' && is_entry_of(entry, identities[i]))
				restore_entry(entry);
}
