# Packs the files in the folder `root`. scripts/package defines `package`, `release`, `about`, `needs`,
# `commit` and `root`.
Name: %{package}
Version: %{release}
Release: 1
Summary: %{about}
License: MIT
Requires: %{needs}
%if "%{package}" == "pgraft"
# Only `pgraft-chaos sql` loads it. The name of its package differs between the distributions.
Recommends: libpq.so.5()(64bit)
%endif
# The files are complete, so rpmbuild must not change them.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

%description
pgraft provides automatic failover: when the primary of PostgreSQL fails, it
promotes a standby. It also replicates keys and locks, and elects a leader.
Built from commit %{commit}.

%install
cp --archive %{root}/. %{buildroot}
cd %{buildroot}
find . ! -type d ! -path './etc/*' -printf '/%%P\n' > %{_builddir}/files
find . ! -type d -path './etc/*' -printf '%%%%config(noreplace) /%%P\n' >> %{_builddir}/files
find . -type d -path './usr/share/doc/*' -printf '%%%%dir /%%P\n' >> %{_builddir}/files

%files -f %{_builddir}/files
%defattr(-,root,root)

%if "%{package}" == "pgraft"
%post
systemd-sysusers pgraft.conf

%preun
if [ $1 = 0 ] && [ -d /run/systemd/system ]; then
  systemctl disable --now pgraft
  # An administrator's own unit of this name need not use this package.
  [ -e /etc/systemd/system/pgraft-run.service ] || systemctl disable --now pgraft-run
fi
%endif
