/*
 * Plugin mode, in which the postmaster execs the node. The PID does not change, so the service
 * manager still sees the service that it started. Unlike a background worker, the node keeps
 * running while PostgreSQL is down, so it can vote, rewind the data directory or take a base
 * backup.
 */
#include "postgres.h"

#include <fcntl.h>
#include <signal.h>
#include <unistd.h>

#include "hand_over.h"
#include "miscadmin.h"
#include "postmaster/postmaster.h"
#include "utils/guc.h"

static char *node_program;
static int	node_id;
static char *peers;
static char *secret_file;
static int	mode;
static int	raft_port;
static int	failover_timeout_ms;
static bool bootstrap;

/* Each value is the index of its entry. The first is the default. */
static const struct config_enum_entry modes[] = {{"quorum-sync", 0, false}, {"async", 1, false}, {NULL, 0, false}};

static void
define_text(const char *name, const char *description, char **value)
{
	DefineCustomStringVariable(name, description, NULL, value, "", PGC_POSTMASTER, 0, NULL, NULL, NULL);
}

static void
define_number(const char *name, const char *description, int *value, int usual, int min, int max)
{
	DefineCustomIntVariable(name, description, NULL, value, usual, min, max, PGC_POSTMASTER, 0,
							NULL, NULL, NULL);
}

static void
define_flag(const char *name, const char *description, bool *value)
{
	DefineCustomBoolVariable(name, description, NULL, value, false, PGC_POSTMASTER, 0, NULL, NULL, NULL);
}

void
define_member_settings(void)
{
	define_text("pg_replica.program", "Path to the pg_replica binary. Setting this enables plugin mode.",
				&node_program);
	define_number("pg_replica.node_id", "Numeric ID of this member.", &node_id, 1, 1, 999999);
	define_text("pg_replica.peers", "Hosts of the initial members, in member ID order.", &peers);
	define_text("pg_replica.secret_file", "File containing the cluster's shared secret.", &secret_file);
	DefineCustomEnumVariable("pg_replica.mode", "Whether commits wait for standbys.", NULL, &mode, 0, modes,
							 PGC_POSTMASTER, 0, NULL, NULL, NULL);
	define_number("pg_replica.raft_port", "Port for Raft connections between members.", &raft_port, 7400,
				  1, 65535);
	define_number("pg_replica.failover_timeout_ms",
				  "Longest pause that the cluster rides out without a failover.",
				  &failover_timeout_ms, 2000, 200, 3600000);
	define_flag("pg_replica.bootstrap", "Bootstraps the cluster from this member's data.", &bootstrap);
}

/* `postgres -C name` only prints a setting. */
static bool
only_prints_setting(void)
{
	char		arguments[8192];
	int			file = open("/proc/self/cmdline", O_RDONLY | O_CLOEXEC);
	ssize_t		length = file < 0 ? -1 : read(file, arguments, sizeof(arguments) - 1);

	if (file >= 0)
		close(file);
	for (ssize_t i = 0; i + 2 < length; i++)
		if (arguments[i] == '\0' && arguments[i + 1] == '-' && arguments[i + 2] == 'C')
			return true;
	return false;
}

/*
 * A member's data directory must not be started without its node, because the cluster may have
 * elected another primary in the meantime.
 */
static void
refuse_data_of_member(void)
{
	if (access("pg_replica.conf", F_OK) == 0)
		ereport(FATAL,
				(errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				 errmsg("this data directory belongs to a member of a pg_replica cluster, so PostgreSQL "
						"must be started by pg_replica"),
				 errhint("Start this member's service with systemctl. To repair the database outside the "
						 "cluster, start PostgreSQL with -c pg_replica.commit_fence=off.")));
}

void
hand_over(void)
{
	char	   *programs = pstrdup(my_exec_path);
	sigset_t	none;
	char	   *arguments[] = {
		node_program, "take-over",
		"--data-dir", DataDir,
		"--bin-dir", programs,
		"--config-dir", pstrdup(GetConfigOption("config_file", false, false)),
		"--listen", ListenAddresses,
		"--port", psprintf("%d", PostPortNumber),
		"--member", psprintf("%d", node_id),
		"--peers", peers,
		"--secret-file", secret_file,
		"--raft-port", psprintf("%d", raft_port),
		"--failover-timeout-ms", psprintf("%d", failover_timeout_ms),
		"--mode", pstrdup(modes[mode].name),
		bootstrap ? "--bootstrap" : NULL,
		NULL
	};

	if (IsBinaryUpgrade || only_prints_setting())
		return;
	if (node_program[0] == '\0')
	{
		refuse_data_of_member();
		return;
	}
	/* pg_ctl waits for its own child process, and would mistake the node for a failed server start. */
	if (getenv("PG_GRANDPARENT_PID") != NULL)
	{
		refuse_data_of_member();
		ereport(WARNING,
				(errmsg("this server will not join a pg_replica cluster because it was started by pg_ctl"),
				 errhint("Configure your service manager to run postgres directly. See docs/install/plugin-mode.md.")));
		return;
	}
	*last_dir_separator(programs) = '\0';
	*last_dir_separator(arguments[7]) = '\0';
	ereport(LOG, (errmsg("replacing this process with \"%s\", which will start PostgreSQL", node_program)));
	unlink("postmaster.pid");
	/*
	 * The postmaster has already blocked all signals, and the mask would survive exec. SIGHUP,
	 * which a service manager sends to request a reload, is ignored until the node installs its
	 * handler.
	 */
	signal(SIGHUP, SIG_IGN);
	sigemptyset(&none);
	sigprocmask(SIG_SETMASK, &none, NULL);
	/* Leave the data directory, because the node may move it. */
	if (chdir("/") == 0)
		execv(node_program, arguments);
	ereport(FATAL, (errcode_for_file_access(),
					errmsg("could not run \"%s\" (set by pg_replica.program): %m",
						   node_program)));
}
