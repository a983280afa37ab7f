#!/bin/sh
# Creates the folder `secrets` with random passwords. The arguments are the host names of the three NATS servers.
set -eu
[ $# -gt 0 ] || set -- nats1 nats2 nats3
[ $# -eq 3 ] || { echo "Usage: sh make-secrets.sh [HOST1 HOST2 HOST3]" >&2; exit 2; }

random() { od -An -N24 -tx1 /dev/urandom | tr -d ' \n'; }
client=$(random)
route=$(random)

# Fails if the folder exists, so that passwords in use are never replaced.
mkdir -m 700 secrets
echo '*' >secrets/.gitignore

cat >secrets/nats.conf <<END
CLIENT_PASSWORD: "$client"
ROUTE_PASSWORD: "$route"
ROUTES: ["nats://route:$route@$1:6222", "nats://route:$route@$2:6222", "nats://route:$route@$3:6222"]
END
echo "nats://agentbook:$client@$1:4222,nats://$2:4222,nats://$3:4222" >secrets/url

# Compose mounts each file with its mode, for a user other than you. On this machine, the folder protects them.
chmod 644 secrets/nats.conf secrets/url
