/*
 * The lease file is a memory-mapped page that the node writes and the server reads. Renewing the
 * lease therefore needs no connection, and never blocks on the server.
 *
 * The node writes the expiry time twice, the second time with all bits inverted, so that a reader
 * can detect a torn read and retry.
 */
#include "lease.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

/* Version of the file format. */
#define FORMAT 1

Lease	   *lease;

void
map_lease_file(const char *path)
{
	struct stat found;
	void	   *mapped;
	int			file = open(path, O_RDONLY | O_CLOEXEC);

	/* A shorter file could be mapped, but reading it would crash the server. */
	if (file < 0 || fstat(file, &found) < 0)
		ereport(FATAL, (errcode_for_file_access(),
						errmsg("could not open the lease file \"%s\": %m", path),
						errhint("Start pg_replica, which creates this file and then starts PostgreSQL.")));
	if (found.st_size < (off_t) sizeof(Lease))
		ereport(FATAL, (errcode(ERRCODE_CONFIG_FILE_ERROR),
						errmsg("the lease file \"%s\" is too short", path),
						errhint("Delete the file and restart pg_replica.")));
	mapped = mmap(NULL, sizeof(Lease), PROT_READ, MAP_SHARED, file, 0);
	if (mapped == MAP_FAILED)
		ereport(FATAL, (errcode_for_file_access(),
						errmsg("could not map the lease file \"%s\": %m", path)));
	close(file);
	lease = mapped;
	if (lease->format != FORMAT)
		ereport(FATAL,
				(errcode(ERRCODE_CONFIG_FILE_ERROR),
				 errmsg("pg_replica extension version %s is incompatible with the pg_replica binary: the extension "
						"reads lease file format %d, but the binary writes format %llu",
						EXTENSION_VERSION, FORMAT, (unsigned long long) lease->format),
				 errhint("Install the same version of the extension and the binary.")));
}
