#!/usr/bin/env bash
# Creates build/arm, a virtual environment of Debian's arm64 Python that QEMU emulates, unless it exists. The Makefile
# installs raftkv into it. The system's package database and binfmt_misc stay as they are.
set -euo pipefail
cd "$(dirname "$0")/../.."
environment=$PWD/build/arm
system=$environment/system

tests/setup/system-packages.sh --arm
[ ! -e "$environment/pyvenv.cfg" ] || exit 0
rm -rf "$environment" # what an interrupted attempt has left

# apt reads the system's sources and keys, but keeps its state here, so it sees an arm64 machine with nothing installed.
state=$environment/apt
mkdir -p "$state/lists/partial" "$state/archives/partial" "$system" "$environment/bin"
touch "$state/status"
cat >"$state/apt.conf" <<END
#clear APT::Architectures;
#clear APT::Update;
APT::Architecture "arm64";
Acquire::Languages "none";
Dir { State "$state"; State::status "$state/status"; Cache "$state"; };
END
apt-get -qq --config-file "$state/apt.conf" update
apt-get -qq --config-file "$state/apt.conf" install --download-only --no-install-recommends \
  python3 libpython3-dev libstdc++6 >/dev/null
find "$state/archives" -name '*.deb' -exec dpkg-deb --extract {} "$system" \;

# Debian 12's dynamic QEMU aborts when a forked child starts a thread, as that of a snapshot does. The static one is only
# unpacked, because installing it would change binfmt_misc. Since Debian 13, it is a link into qemu-user.
own_apt() { apt-get -qq --config-file "$state/apt.conf" -o APT::Architecture="$(dpkg --print-architecture)" "$@"; }
own_apt update
(cd "$state" && own_apt download qemu-user qemu-user-static)
for package in "$state"/qemu-user*.deb; do
  dpkg-deb --fsys-tarfile "$package" | tar -x -C "$environment" --strip-components 2 --wildcards './usr/bin/qemu-aarch64*'
done
rm -r "$state"
[ -e "$system/lib" ] || ln -s usr/lib "$system/lib" # since Debian 13, no package has the loader's directory

# This Python names aarch64-linux-gnu-gcc as its compiler, which here is the cross compiler and runs at full speed.
# The compiler does not see the emulated system, but setuptools passes it the environment's folder `include`.
python=$(readlink "$system/usr/bin/python3")
ln -s "$system/usr/include/$python" "$environment/include"
ln -s ../aarch64-linux-gnu "$environment/include/aarch64-linux-gnu"

# The program's own name is this script, so sys.executable starts emulated children. QEMU's default processor has
# pointer authentication and SVE, which are several times slower to emulate.
cat >"$environment/bin/python" <<END
#!/bin/sh
exec '$environment/bin/qemu-aarch64-static' -cpu neoverse-n1 -L '$system' -0 '$environment/bin/python' '$system/usr/bin/$python' "\$@"
END
chmod +x "$environment/bin/python"
mkdir -p "$environment/lib/$python/site-packages"
printf '%s\n' "home = $system/usr/bin" "include-system-site-packages = false" >"$environment/pyvenv.cfg"
