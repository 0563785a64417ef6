/*
 * Tracks when this server's port last received anything from another host.
 *
 * If the other members cannot log in to the primary, the cause may be a firewall between the members, or one that shuts
 * out the clients as well. Only the clients can tell the two apart, but they may all be idle or waiting for a commit.
 * The server therefore asks them, with TCP keepalive probes. A client's kernel answers such a probe, so the application
 * notices nothing.
 *
 * No probe is sent while a standby has a direct connection, because its node queries the primary five times a second.
 * Only a session's own process has its socket, so the observer requests the probe with a signal.
 */
#include "port_activity.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <sys/mman.h>

#include "access/xlog.h"
#include "client_hooks.h"
#include "lease.h"
#include "miscadmin.h"
#include "replication/walsender.h"
#include "sessions.h"

#define MILLISECOND 1000000

/* PostgreSQL does not use this signal, and a process without a handler ignores it. */
#define PROBE_SIGNAL SIGWINCH

/* Clients are probed after this much silence, and then at this interval. */
#define PROBE_AFTER_MS 500
/* One answer is enough, so the clients take turns. */
#define PROBES_PER_ROUND 8
/* The lowest value of TCP_KEEPIDLE. */
#define IDLE_SECONDS_MIN 1
/* The kernel closes a connection after TCP_KEEPCNT unanswered probes. This is the highest value that it allows. */
#define KEEPALIVE_COUNT_MAX 127
/* After this many unanswered probes, a session slows down, so that it takes a long time to reach that limit. */
#define QUICK_PROBES 20
#define SLOW_INTERVAL_MS 10000
/* The kernel sends the probe at its next timer tick. */
#define SEND_DELAY_MS 20

bool		is_remote_client;

/* Whether this session comes from a remote client, or from another member through the port. */
static bool uses_port;

/* When this session last sent a probe, and how many of its probes are unanswered. */
static uint64 probed_at;
static int	unanswered;

/* When the port last received anything, in CLOCK_BOOTTIME nanoseconds. In shared memory. */
static pg_atomic_uint64 *heard_at;

static void
note_heard_at(uint64 time)
{
	/* Most calls stop here, so that busy sessions do not compete for the cache line. */
	if (time > pg_atomic_read_u64(heard_at) + 10 * MILLISECOND)
		pg_atomic_write_u64(heard_at, time);
}

void
note_port_activity(void)
{
	if (uses_port)
		note_heard_at(boot_time());
}

uint64
port_silent_ms(void)
{
	uint64		time = pg_atomic_read_u64(heard_at);

	return (boot_time() - time) / MILLISECOND;
}

static int
get_option(int option)
{
	int			value = 0;
	socklen_t	size = sizeof(value);

	(void) getsockopt(MyProcPort->sock, IPPROTO_TCP, option, &value, &size);
	return value;
}

static void
set_option(int option, int value)
{
	(void) setsockopt(MyProcPort->sock, IPPROTO_TCP, option, &value, sizeof(value));
}

/*
 * Asks the kernel when this session last had contact with its client. An arbitrary packet is not enough: if only our
 * own packets are dropped, the client keeps retransmitting. It has to answer a probe, or acknowledge our data.
 */
static struct tcp_info
read_connection(void)
{
	struct tcp_info connection = {0};
	socklen_t	size = sizeof(connection);
	uint64		received_at;
	uint64		answer_time;

	if (getsockopt(MyProcPort->sock, IPPROTO_TCP, TCP_INFO, &connection, &size) < 0)
		return connection;
	received_at = boot_time() - (uint64) connection.tcpi_last_ack_recv * MILLISECOND;
	answer_time = SEND_DELAY_MS * MILLISECOND + (uint64) connection.tcpi_rtt * 2000;
	if (probed_at > received_at ? probed_at - received_at <= answer_time : received_at - probed_at <= answer_time)
		note_heard_at(received_at);
	else if (connection.tcpi_retransmits == 0 && connection.tcpi_last_data_sent < IDLE_SECONDS_MIN * 1000)
		note_heard_at(received_at);
	return connection;
}

/* Our probes must never close a connection, so each unanswered one raises the session's own limit. */
static void
set_unanswered(int count)
{
	set_option(TCP_KEEPCNT, Max(get_option(TCP_KEEPCNT) - unanswered + count, 1));
	unanswered = count;
}

static bool
is_probe_due(const struct tcp_info *connection)
{
	uint32		idle_seconds = connection->tcpi_last_ack_recv / 1000;

	if (unanswered >= QUICK_PROBES && boot_time() - probed_at < (uint64) SLOW_INTERVAL_MS * MILLISECOND)
		return false;
	/* Once the kernel is sending probes itself, changing the options would speed up its count. */
	if (connection->tcpi_probes > unanswered)
		return false;
	return idle_seconds >= IDLE_SECONDS_MIN && get_option(TCP_KEEPCNT) < KEEPALIVE_COUNT_MAX;
}

static void
send_probe(void)
{
	struct timespec delay = {.tv_nsec = SEND_DELAY_MS * MILLISECOND};
	int			idle = get_option(TCP_KEEPIDLE);
	int			timeout = get_option(TCP_USER_TIMEOUT);

	set_unanswered(unanswered + 1);
	set_option(TCP_USER_TIMEOUT, 0);
	probed_at = boot_time();
	set_option(TCP_KEEPIDLE, IDLE_SECONDS_MIN);
	(void) nanosleep(&delay, NULL);
	set_option(TCP_KEEPIDLE, idle);
	set_option(TCP_USER_TIMEOUT, timeout);
}

static void
on_probe_signal(int signal)
{
	int			saved_errno = errno;
	struct tcp_info connection = read_connection();

	if (is_probe_due(&connection))
	{
		send_probe();
		connection = read_connection();
	}
	/* The kernel sends no probe while data is in flight, and forgets them all when the client answers. */
	if (connection.tcpi_probes < unanswered)
		set_unanswered(connection.tcpi_probes);
	set_awaits_answer(unanswered > 0);
	errno = saved_errno;
}

void
probe_clients_if_silent(void)
{
	static uint64 round_at;
	bool		is_silent = port_silent_ms() >= PROBE_AFTER_MS && !RecoveryInProgress();

	if (boot_time() - round_at < (uint64) PROBE_AFTER_MS * MILLISECOND)
		return;
	round_at = boot_time();
	signal_remote_clients(PROBE_SIGNAL, is_silent ? PROBES_PER_ROUND : 0);
}

/* Returns an IPv4 address in its IPv6 form. */
static struct in6_addr
ip_address_of(const SockAddr *end)
{
	struct in6_addr mapped = {.s6_addr = {[10] = 0xff,[11] = 0xff}};

	if (end->addr.ss_family == AF_INET6)
		return ((const struct sockaddr_in6 *) &end->addr)->sin6_addr;
	memcpy(&mapped.s6_addr[12], &((const struct sockaddr_in *) &end->addr)->sin_addr, sizeof(struct in_addr));
	return mapped;
}

/*
 * A session from a member's host, such as a monitoring agent's, shows only what that member can reach. It says nothing
 * about the applications.
 */
static bool
is_from_member_host(const Port *port)
{
	struct in6_addr client = ip_address_of(&port->raddr);
	struct in6_addr server = ip_address_of(&port->laddr);

	for (int i = 0; lease != NULL && i < MEMBER_HOSTS_MAX; i++)
	{
		if (memcmp(&client, lease->member_hosts[i], sizeof(client)) == 0)
			return true;
	}
	return IN6_ARE_ADDR_EQUAL(&client, &server) || (IN6_IS_ADDR_V4MAPPED(&client) && client.s6_addr[12] == IN_LOOPBACKNET);
}

void
begin_port_activity(Port *port)
{
	struct sigaction action = {.sa_handler = on_probe_signal,.sa_flags = SA_RESTART};

	uses_port = port->raddr.addr.ss_family != AF_UNIX && (is_internal_session || !is_from_member_host(port));
	is_remote_client = uses_port && !is_internal_session && !am_walsender;
	note_port_activity();
	if (!is_remote_client)
		return;
	/* No other signal may cut the delay short, or leave the handler before the limits are restored. */
	sigfillset(&action.sa_mask);
	(void) sigaction(PROBE_SIGNAL, &action, NULL);
}

void
install_port_activity(void)
{
	heard_at = mmap(NULL, sizeof(*heard_at), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	if (heard_at == MAP_FAILED)
		ereport(FATAL, (errmsg("could not map shared memory for pg_replica: %m")));
	pg_atomic_init_u64(heard_at, boot_time());
}
