/* The lease that allows this server to serve clients as the primary. */
#ifndef PG_REPLICA_LEASE_H
#define PG_REPLICA_LEASE_H

#include "postgres.h"

#include <time.h>

#include "port/atomics.h"
#include "storage/s_lock.h"

#define MEMBER_HOSTS_MAX 64

/* Layout of the start of the lease file, as written by src/host/postgres/process/lease_file.rs. */
typedef struct
{
	uint64		format;
	pg_atomic_uint64 end;
	pg_atomic_uint64 inverted_end;
	pg_atomic_uint64 epoch;
	/* 1 if commits must be confirmed by standbys, regardless of synchronous_standby_names. */
	pg_atomic_uint64 needs_standbys;
	/* Until then, no other member can have been elected, so a login waits for the lease. */
	pg_atomic_uint64 logins_wait_until;
	/* 1 once the primary has begun to step down. No node extends the lease after that, not even a restarted one. */
	pg_atomic_uint64 is_revoked;
	/* The members' IP addresses in their IPv6 form, followed by zeros. */
	uint8		member_hosts[MEMBER_HOSTS_MAX][16];
} Lease;

/* The mapped file; NULL if no node manages this server. */
extern Lease *lease __attribute__((visibility("hidden")));

/* Maps the lease file. Called once, by the postmaster; its children inherit the mapping. */
extern void map_lease_file(const char *path);

/* Returns the lease's expiry time in CLOCK_BOOTTIME nanoseconds, or 0 if there is no lease. */
static inline uint64
lease_end(void)
{
	for (int attempt = 0; lease != NULL && attempt < 10000; attempt++)
	{
		uint64		end = pg_atomic_read_u64(&lease->end);

		pg_read_barrier();
		if (end == ~pg_atomic_read_u64(&lease->inverted_end))
			return end;
		pg_spin_delay();
	}
	return 0;
}

/* Returns CLOCK_BOOTTIME in nanoseconds. This clock keeps running while the host is suspended. */
static inline uint64
boot_time(void)
{
	struct timespec now;

	clock_gettime(CLOCK_BOOTTIME, &now);
	return (uint64) now.tv_sec * 1000000000 + now.tv_nsec;
}

static inline bool
has_lease(void)
{
	/* Read the clock last, because the process may be frozen between the two reads. */
	uint64		end = lease_end();

	return boot_time() < end;
}

#endif
