# deploy/build has prepared the files, and defines `stage` and `own_version`.
%global __os_install_post %{nil}
%global _build_id_links none
Name: pg_replica
Version: %{own_version}
Release: 1
Summary: Automatic failover for PostgreSQL
License: Apache-2.0
Requires(pre): shadow-utils

%description
Manages a PostgreSQL cluster with exactly one writable primary, without
etcd, Consul or Kubernetes.

%install
cp -r %{stage}/program/. %{buildroot}
mv %{buildroot}/usr/share/zsh/vendor-completions %{buildroot}/usr/share/zsh/site-functions
mkdir -p %{buildroot}/etc/pg_replica/tls %{buildroot}/var/lib/postgresql %{buildroot}/var/lib/pg_replica

%pre
# PostgreSQL's packages use the same account.
getent group postgres >/dev/null || groupadd --system --gid 26 --non-unique postgres
getent passwd postgres >/dev/null ||
    useradd --system --uid 26 --non-unique --gid postgres --home-dir /var/lib/pgsql --shell /bin/bash postgres

%post
# Do not start or restart the service, because the administrator has to update the members in the right order.
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true

%preun
# If this member is the primary, stopping the service triggers a switchover.
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl disable --now pg_replica.service pg_replica-router.service
fi

%files
/usr/bin/pg_replica
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/man/man1/*
%doc /usr/share/doc/pg-replica
%config(noreplace) /etc/logrotate.d/pg_replica
%config(noreplace) /etc/needrestart/conf.d/pg_replica.conf
%dir %attr(2755, root, postgres) /etc/pg_replica
%dir %attr(2755, root, postgres) /etc/pg_replica/tls
%dir %attr(700, postgres, postgres) /var/lib/postgresql
%dir %attr(700, postgres, postgres) /var/lib/pg_replica
