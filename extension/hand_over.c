/*
 * Plugin mode: the postmaster replaces itself with the node, in the same process. So the service
 * manager still sees the one service that it has started, and the node can go on while PostgreSQL
 * is down: it votes, rewinds the data directory or copies the primary.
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
static int	lease_ms;
static bool bootstrap;

/* Each value is the index of its entry. The first is the default. */
static const struct config_enum_entry modes[] = {{"quorum-sync", 0, false}, {"async", 1, false}, {NULL, 0, false}};

static void
define_text(const char *name, const char *description, char **value)
{
	DefineCustomStringVariable(name, description, NULL, value, "", PGC_POSTMASTER, 0, NULL, NULL, NULL);
}

static void
define_number(const char *name, const char *description, int *value, int usual, int max)
{
	DefineCustomIntVariable(name, description, NULL, value, usual, 1, max, PGC_POSTMASTER, 0,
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
	define_text("pg_replica.program", "The program pg_replica, which makes this server a member of a cluster.",
				&node_program);
	define_number("pg_replica.node_id", "Number of this member.", &node_id, 1, 999999);
	define_text("pg_replica.peers", "Hosts of the first members, in the order of their numbers.", &peers);
	define_text("pg_replica.secret_file", "File with the secret that all members share.", &secret_file);
	DefineCustomEnumVariable("pg_replica.mode", "Whether commits wait for standbys.", NULL, &mode, 0, modes,
							 PGC_POSTMASTER, 0, NULL, NULL, NULL);
	define_number("pg_replica.raft_port", "Port for the connections between the nodes.", &raft_port, 7400,
				  65535);
	define_number("pg_replica.lease_ms",
				  "How long a primary that is cut off may accept writes.",
				  &lease_ms, 1000, 3600000);
	define_flag("pg_replica.bootstrap", "The cluster begins with the database of this member.", &bootstrap);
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
 * The data directory of a member must not be used without its node: the cluster may have another
 * primary by now.
 */
static void
refuse_data_of_member(void)
{
	if (access("pg_replica.conf", F_OK) == 0)
		ereport(FATAL,
				(errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				 errmsg("this data directory belongs to a member of a pg_replica cluster, whose node has to "
						"start PostgreSQL"),
				 errhint("Start the service of this member with systemctl. To repair the database without its "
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
		"--lease-ms", psprintf("%d", lease_ms),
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
	/* pg_ctl waits for its own child, and would take the node for a server that fails to start. */
	if (getenv("PG_GRANDPARENT_PID") != NULL)
	{
		refuse_data_of_member();
		ereport(WARNING,
				(errmsg("this server does not join a pg_replica cluster, because pg_ctl has started it"),
				 errhint("Have your service manager start postgres itself, as docs/install/plugin-mode.md shows.")));
		return;
	}
	*last_dir_separator(programs) = '\0';
	*last_dir_separator(arguments[7]) = '\0';
	ereport(LOG, (errmsg("replacing this process with the node, which will start PostgreSQL: %s", node_program)));
	unlink("postmaster.pid");
	/*
	 * The postmaster has blocked all signals by now, and that would outlast exec. A service manager
	 * sends SIGHUP to reload the configuration; the node handles it once it runs.
	 */
	signal(SIGHUP, SIG_IGN);
	sigemptyset(&none);
	sigprocmask(SIG_SETMASK, &none, NULL);
	/* The node moves the data directory, which is the working directory now. */
	if (chdir("/") == 0)
		execv(node_program, arguments);
	ereport(FATAL, (errcode_for_file_access(),
					errmsg("could not run \"%s\", the program that pg_replica.program names: %m",
						   node_program)));
}
