#!/usr/bin/env bash
# Stands in for ssh in deploy.rs: notes its arguments, prints its configuration for -G, and connects to nothing.
echo "$*" >>calls
if [[ $* == *' -G '* ]]; then
  destination=${!#}
  echo "hostname ${destination#*@}"
else
  echo 'Permission denied (publickey).' >&2
  exit 255
fi
