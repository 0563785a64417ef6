/* Access to the hooks of PostgreSQL's own settings. */
#ifndef PG_REPLICA_SETTING_HOOKS_H
#define PG_REPLICA_SETTING_HOOKS_H

#include "postgres.h"

#include "utils/guc.h"
#include "utils/guc_tables.h"

/* The definition of a built-in setting, such as BUILT_IN_SETTING(real, "seed"). */
#if PG_VERSION_NUM >= 190000
#define BUILT_IN_SETTING(type, name) (&find_built_in_setting(name)->_##type)
#else
#define BUILT_IN_SETTING(type, name) ((struct config_##type *) find_built_in_setting(name))
#endif

static inline struct config_generic *
find_built_in_setting(const char *name)
{
#if PG_VERSION_NUM >= 160000
	struct config_generic **setting = get_guc_variables(&(int) {0});
#else
	struct config_generic **setting = get_guc_variables();
#endif

	while (strcmp((*setting)->name, name) != 0)
		setting++;
	return *setting;
}

#endif
