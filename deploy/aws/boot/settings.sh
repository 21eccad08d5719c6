# shellcheck shell=bash
# Prints each program's configuration: the uploaded file in the current folder, with the stack's addresses around it.
# The protections are in that file, from `holdfast init`. upload.sh runs these functions too, to find a mistake early.

signer_settings() {
  configure signer.toml "network = \"$NETWORK\"
data_dir = \"/var/lib/holdfast-signer\"
listen = \"0.0.0.0:9911\"
health_listen = \"0.0.0.0:9912\"" <<END
[custody]
backend = "aws-kms"

[custody.aws-kms]
key = "$SEALING_KEY"
region = "$AWS_REGION"

[guard]
backend = "postgres"

[guard.postgres]
host = "$GUARD_HOST"
database = "holdfast_guard"
user = "holdfast_signer"
password_file = "guard-password"
ca_file = "rds-ca.pem"
copies = "managed"
END
  [ -z "${WATCHTOWER_HOST:-}" ] || cat <<END

[bitcoind]
url = "$WATCHTOWER_HOST:${WATCHTOWER_PORT:?}"
login_file = "watchtower.login"
END
}

node_settings() { # node_settings <addresses to announce>
  configure node.toml "network = \"$NETWORK\"
instance = \"%H\"" <<END
[postgres]
host = "$NODE_HOST"
database = "holdfast"
user = "holdfast"
password_file = "postgres.password"
ca_file = "rds-ca.pem"
copies = "managed"

[signer]
endpoints = ["signer-1.$STACK.holdfast.internal:9911", "signer-2.$STACK.holdfast.internal:9911"]

[bitcoind]
url = "$BITCOIND"
user = "$BITCOIND_USER"
password_file = "bitcoind.password"

[peers]
announce = [$(xargs printf '"%s:9735",' <<<"$1")]

[fronts]
listen = "0.0.0.0:9738"

[api]
listen = "0.0.0.0:9736"

[health]
listen = "0.0.0.0:9737"
END
  # TOML allows a table only once, so a node.toml that accepts other risks must have this one too.
  grep --quiet --extended-regexp '^[^#]*acknowledged|^doctor *=' node.toml || cat <<END

[doctor.acknowledged]
standby-fronts = "a load balancer sends the fronts to the leader"
END
}

front_settings() {
  configure front.toml 'instance = "%H"' <<END
[replicas]
endpoints = ["$REPLICA_BALANCER:9738"]

[health]
listen = "0.0.0.0:9739"
END
}

# configure FILE KEYS: prints the top-level KEYS, the uploaded FILE, and then the tables on standard input.
configure() {
  printf '%s\n\n' "$2"
  cat "$1"
  printf '\n[tls]\ncertificate = "tls.pem"\nkey = "tls.key"\nca = "ca.pem"\n\n'
  cat
}
