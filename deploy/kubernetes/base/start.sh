#!/bin/sh
# Creates this pod's node once, in its own volume. It joins a mesh with the invitation in
# $INVITATION/line, or creates a mesh if FOUND=yes and this is the first pod. The key is generated
# here and never leaves the volume.
set -eu
umask 077
data=${DATA_DIRECTORY:-/data}
invitation=${INVITATION:-/invitation}/line
if [ ! -e "$data/node/node.toml" ]; then
    if [ "$FOUND" = yes ] && [ "${POD_NAME##*-}" = 0 ]; then
        # An incompletely created mesh has no other members yet, so it can be removed.
        [ -e "$data/shoal/node0/node.toml" ] || rm -rf "$data/shoal"
        [ -e "$data/shoal" ] ||
            shoal init "$data/shoal" --nodes 1 --host "$ADVERTISE" --port 7400 --data "$DATA" >/dev/null
        mv "$data/shoal/node0" "$data/node"
    elif [ -e "$invitation" ]; then
        shoal join --dir "$data/node" --token "$(cat "$invitation")" --no-start --data "$DATA" \
            --listen 0.0.0.0:7400 --advertise "$ADVERTISE:7400"
    else
        echo "waiting for an invitation; put it under the key 'line' of the Secret shoal-invitation" >&2
        exit 1
    fi
fi
# When Kubernetes changes a volume's group, it also makes the key group-readable.
chmod 600 "$data/node/identity.key"
