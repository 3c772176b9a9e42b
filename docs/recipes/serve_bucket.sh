#!/usr/bin/env bash
# Serves the bucket s3://runs from this machine, with TLS and a key.
#
#   bash serve_bucket.sh FOLDER HOST PORT
#
# FOLDER keeps the files, also between starts. HOST is the name or the IPv4 address by
# which sites reach this machine. Only PORT is open to them, at the address of HOST, or
# at that in LISTEN. SeaweedFS itself stays on loopback, at the next four ports and at
# those plus 10,000.
# It needs openssl, and seaweedfs and socat from conda-forge.
set -euo pipefail
usage="usage: bash serve_bucket.sh FOLDER HOST PORT"
folder=${1:?$usage} host=${2:?$usage} port=${3:?$usage}
for program in openssl weed socat; do
  command -v "$program" >/dev/null || { echo "$program is missing: install it." >&2; exit 1; }
done
umask 077
mkdir -p "$folder/data"
CDPATH= cd -- "$folder"

if [[ ! -f site/bucket.env ]]; then
  mkdir -p site
  [[ $host =~ ^[0-9.]+$ ]] && kind=IP || kind=DNS
  openssl req -x509 -newkey rsa:2048 -nodes -days 825 -subj "/CN=$host" \
    -addext "subjectAltName=$kind:$host" -addext "basicConstraints=critical,CA:FALSE" \
    -keyout private.pem -out bucket.pem 2>openssl.log
  cp bucket.pem site/
  secret=$(openssl rand -hex 24)
  cat >identities.json <<END
{"identities": [{"name": "site", "actions": ["Read:runs", "Write:runs", "List:runs"],
                 "credentials": [{"accessKey": "site", "secretKey": "$secret"}]}]}
END
  # Each line ends in a comment, which takes the carriage return that a copy may add.
  cat >site/bucket.env <<END
export AWS_ENDPOINT=https://$host:$port #
export AWS_ACCESS_KEY_ID=site #
export AWS_SECRET_ACCESS_KEY=$secret #
export AWS_CA_BUNDLE="\$(CDPATH= cd -- "\$(dirname -- "\${BASH_SOURCE:-\$0}")" >/dev/null && pwd)/bucket.pem" #
END
elif grep -q "^export AWS_ENDPOINT=https://$host:$port\([[:space:]]\|$\)" site/bucket.env; then
  # Mends a file with carriage returns, or without these comments and CDPATH.
  sed -i -e 's/\r$//' -e '/^export .*[^#]$/s/$/ #/' -e 's/=\$(cd /=$(CDPATH= cd /' site/bucket.env
else
  echo "$folder is for another host or port: delete $folder/site for new keys." >&2
  exit 1
fi

trap 'echo "stopping, which may take 30 seconds" >&2; kill $(jobs -p) 2>/dev/null; wait' EXIT
weed server -dir=data -ip=127.0.0.1 -master.telemetry=false \
  -master.volumeSizeLimitMB="${VOLUME_MB:-1000}" -volume.max=0 -volume.preStopSeconds=0 \
  -master.port=$((port + 1)) -volume.port=$((port + 2)) -filer.port=$((port + 3)) \
  -s3 -s3.port=$((port + 4)) -s3.port.iceberg=0 -s3.iam=false -s3.config=identities.json \
  -s3.cert.file=bucket.pem -s3.key.file=private.pem >>weed.log 2>&1 &
has_bucket() {
  printf 's3.bucket.create -name runs\ns3.bucket.list\n' |
    timeout 60 weed shell -master="127.0.0.1:$((port + 1))" \
      -filer="127.0.0.1:$((port + 3))" >shell.log 2>&1 || true
  grep -q 'runs.*size' shell.log
}
until (: <>"/dev/tcp/127.0.0.1/$((port + 4))") 2>/dev/null && has_bucket; do
  if ((SECONDS > 180)) || ! kill -0 $! 2>/dev/null; then
    echo "SeaweedFS has not started: see $folder/weed.log." >&2
    exit 1
  fi
  sleep 0.3
done

socat -b 262144 "TCP-LISTEN:$port,bind=${LISTEN:-$host},fork,reuseaddr,nodelay,backlog=256" \
  "TCP:127.0.0.1:$((port + 4)),nodelay" &
echo "ready: copy $folder/site to each site, and run there: source site/bucket.env"
wait -n
echo "the server has ended: see $folder/weed.log. If $host is not an address of this" \
  "machine, as behind NAT, set LISTEN to one that is." >&2
exit 1
