# The extension for the PGDG PostgreSQL packages. deploy/build defines `stage`, `own_version` and `major`.
%global __os_install_post %{nil}
%global _build_id_links none
Name: pg_replica_%{major}
Version: %{own_version}
Release: 1
Summary: pg_replica commit fence and SQL functions for PostgreSQL %{major}
License: Apache-2.0
Requires: postgresql%{major}-server

%description
The commit fence prevents a pg_replica cluster from having two writable
primaries, even if both pg_replica processes on the old primary have died.

%install
cd %{stage}/extension/%{major}
install -D -t %{buildroot}/usr/pgsql-%{major}/lib *.so
install -Dm 644 -t %{buildroot}/usr/pgsql-%{major}/share/extension *.control *.sql

%files
/usr/pgsql-%{major}/lib/*
/usr/pgsql-%{major}/share/extension/*
