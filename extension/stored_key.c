/*
 * Gives a router that has relayed a client's SCRAM exchange the means to log in again.
 *
 * The client's proof is its ClientKey, masked with a signature that is computed from the role's
 * StoredKey (RFC 5802). With StoredKey, the router can remove the mask, and use ClientKey on the
 * next primary. StoredKey is a hash of ClientKey, so the client itself learns nothing from it.
 *
 * The key is available only to a session that has just proved its knowledge of ClientKey. ServerKey
 * is never revealed, so a router cannot pose as the server.
 *
 * The server cannot tell a router from an attacker who relays a client's login, so all of this is
 * off unless pg_replica.allow_scram_relay is set.
 */
#include "router.h"

#include "client_hooks.h"
#include "libpq/crypt.h"
#include "storage/ipc.h"
#include "utils/guc.h"
#include "utils/memutils.h"

static bool allow_scram_relay;

/* In Base64. NULL unless this session has logged in with SCRAM. */
static char *key;

static ClientAuthentication_hook_type next_authentication;
static shmem_startup_hook_type next_startup;

const char *
stored_key(void)
{
	return key;
}

/* Both methods use SCRAM if the role has a SCRAM secret. */
static void
remember_key(Port *port)
{
	const char *detail;
	char	   *secret;

	if (port->hba->auth_method != uaSCRAM && port->hba->auth_method != uaMD5)
		return;
	secret = get_role_password(port->user_name, (void *) &detail);
	if (secret == NULL || get_password_type(secret) != PASSWORD_TYPE_SCRAM_SHA_256)
		return;
	/* The format is SCRAM-SHA-256$iterations:salt$StoredKey:ServerKey. */
	key = MemoryContextStrdup(TopMemoryContext, strrchr(secret, '$') + 1);
	key[strcspn(key, ":")] = '\0';
}

static void
on_authentication(Port *port, int status)
{
	if (status == STATUS_OK && allow_scram_relay)
		remember_key(port);
	if (next_authentication)
		next_authentication(port, status);
}

/*
 * Our hook must run before those of other libraries, so it is installed after they have all been
 * loaded. Until something opens a table, the catalog cache still holds the secret that the client
 * was checked against. Afterward, it could hold a new password that the client does not know.
 */
static void
on_startup(void)
{
	static bool is_installed;

	if (next_startup)
		next_startup();
	if (is_installed)
		return;
	is_installed = true;
	next_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = on_authentication;
}

void
define_scram_relay_setting(void)
{
	DefineCustomBoolVariable("pg_replica.allow_scram_relay",
							 "Lets a router that has relayed a SCRAM login log in again as that role.",
							 NULL, &allow_scram_relay, false, PGC_SIGHUP, 0, NULL, NULL, NULL);
}

void
install_stored_key(void)
{
	next_startup = shmem_startup_hook;
	shmem_startup_hook = on_startup;
}
