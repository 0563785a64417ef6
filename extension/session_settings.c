/*
 * Serializes a session's settings so that another server can restore them.
 *
 * We read the GUC table directly, because pg_settings omits the role as well as custom settings
 * such as app.tenant, on which row-level security may depend.
 *
 * A description is a sorted list of null-terminated entries of the form "Sname=value". Entries that
 * start with D instead are per-role or per-database defaults. These are not restored, but they let
 * the router detect a default that has changed since login.
 */
#include "router.h"

#include "mb/pg_wchar.h"
#include "miscadmin.h"
#include "nodes/makefuncs.h"
#include "tcop/utility.h"
#include "utils/builtins.h"
#include "utils/guc_tables.h"
#include "utils/varlena.h"

/* Settings that last only for the transaction, or whose value cannot be read back. */
static const char *const passing[] = {
	"seed", "transaction_deferrable", "transaction_isolation", "transaction_read_only"
};

/* Setting these can drop privileges, so they are restored last, in this order. */
static const char *const identities[] = {"session_authorization", "role"};

#define FOR_EACH_ENTRY(entry, text, length) \
	for (char *entry = (text); entry < (text) + (length); entry += strlen(entry) + 1)

/*
 * Settings are compared after every request, so a session that exceeds these limits is pinned
 * instead.
 */
#define SETTINGS_MAX 1000
#define SETTINGS_BYTES_MAX (64 * 1024)

#if PG_VERSION_NUM >= 160000
/*
 * Since PostgreSQL 16, get_guc_variables() sorts all settings, which is too slow to do for every
 * statement. PostgreSQL maintains two short lists that suit us, but exports neither.
 *
 * The list of non-default settings is circular, so we can find its head as the only link that is
 * not part of a setting. The list of settings changed in the current transaction starts with the
 * most recent one, so setting a dummy parameter (the probe) gives us its first element.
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
							 GUC_NO_SHOW_ALL | GUC_NOT_IN_SAMPLE, NULL, NULL, NULL);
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
	/* Any client can request the description, so hide values that SHOW might deny it. */
	return value && !(setting->flags & GUC_SUPERUSER_ONLY) ? value : "";
}

/*
 * Serializes the settings outside a transaction. Returns false if they are too large or
 * superuser-only.
 */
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
	/* Include the OIDs, because roles are restored by name and a name could be reassigned. */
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

/* Whether the settings will differ from `described` after the upcoming commit. */
bool
commit_changes_settings(StringInfo described)
{
	struct config_generic *setting;

	FOR_EACH_SET_IN_TRANSACTION(setting)
	{
		CHECK_FOR_INTERRUPTS();
		if (setting->stack->state == GUC_LOCAL || is_among(setting->name, passing, lengthof(passing)))
			continue;
		/* After SET followed by SET LOCAL, the value that will survive the commit is masked. */
		if (setting->stack->state == GUC_SET_LOCAL || differs_from(described, setting))
			return true;
	}
	return false;
}

static Node *
constant(char *text)
{
	A_Const    *node = makeNode(A_Const);

#if PG_VERSION_NUM >= 150000
	node->val.sval = *makeString(text);
#else
	node->val = *makeString(text);
#endif
	node->location = -1;
	return (Node *) node;
}

/* Runs SET as a function would, so that other extensions can audit or forbid it. */
static void
run_set(char *name, List *values)
{
	VariableSetStmt *set = makeNode(VariableSetStmt);
	PlannedStmt *planned = makeNode(PlannedStmt);
	StringInfoData text;
	ListCell   *cell;

	set->kind = VAR_SET_VALUE;
	set->name = name;
	initStringInfo(&text);
	appendStringInfo(&text, "SET %s =", name);
	foreach(cell, values)
	{
		appendStringInfo(&text, "%s %s", set->args == NIL ? "" : ",", quote_literal_cstr(lfirst(cell)));
		set->args = lappend(set->args, constant(lfirst(cell)));
	}
	planned->commandType = CMD_UTILITY;
	planned->utilityStmt = (Node *) set;
	ProcessUtility(planned, text.data, false, PROCESS_UTILITY_QUERY, NULL, NULL, None_Receiver, NULL);
}

static void
restore_entry(const char *entry)
{
	char	   *name = pstrdup(entry + 1);
	char	   *value = strchr(name, '=');
	List	   *elements = NIL;

	if (entry[0] != 'S' || value == NULL)
		return;
	pg_verifymbstr(entry, strlen(entry), false);
	*value++ = '\0';
	if (!(GetConfigOptionFlags(name, true) & GUC_LIST_QUOTE))
	{
		run_set(name, list_make1(value));
		return;
	}
	/* SET quotes the elements of a list such as search_path, so it can change the list's spelling. */
	if (!SplitIdentifierString(pstrdup(value), ',', &elements))
		elog(ERROR, "invalid list syntax in parameter \"%s\"", name);
	run_set(name, elements == NIL ? list_make1("") : elements);
	(void) set_config_option(name, value, superuser() ? PGC_SUSET : PGC_USERSET, PGC_S_SESSION,
							 GUC_ACTION_SET, true, 0, false);
}

/* Applies a hex-encoded description. */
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
