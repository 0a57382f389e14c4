#!/usr/bin/env bash
# Installs Helm from conda-forge into build/helm for the chart tests. Never fails: without Helm those tests are skipped.
if command -v helm >/dev/null || [ -x build/helm/bin/helm ]; then exit 0; fi
timeout 300 micromamba create -y -q -p "$PWD/build/helm" --override-channels -c conda-forge kubernetes-helm >/dev/null 2>&1 ||
  echo "micromamba is missing or could not install Helm: the chart is NOT TESTED" >&2
