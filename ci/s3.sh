# shellcheck shell=bash
# An S3 server (SeaweedFS) beside the hosts of ci/hosts.sh, at 10.0.0.254. It has the bucket `backups`.
# shellcheck disable=SC2034,SC2154

# Needs this host's network, once.
provide_s3() {
    local tools
    provide_tools seaweedfs
    weed=$tools/weed
}

# The server's certificate is $work/s3/ca.crt.
start_s3() {
    mkdir -p "$work"/s3{,-data}
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=10.0.0.254 \
        -keyout "$work/s3/key" -out "$work/s3/ca.crt" 2>/dev/null
    echo '{"identities": [{"name": "test", "credentials": [{"accessKey": "KEY", "secretKey": "SECRET"}],
        "actions": ["Admin", "Read", "Write", "List"]}]}' >"$work/s3.json"
    # Its parts talk through sockets in /tmp, which another test's server would take over.
    unshare --mount sh -c 'mount -t tmpfs tmpfs /tmp && exec "$@"' - \
        "$weed" server -ip 10.0.0.254 -dir "$work/s3-data" -volume.max 100 -s3 -s3.port.https 443 -s3.config "$work/s3.json" \
        -s3.cert.file "$work/s3/ca.crt" -s3.key.file "$work/s3/key" >"$work/s3.log" 2>&1 &
    wait_for "S3 has a bucket" curl --fail --noproxy '*' --request POST http://10.0.0.254:8888/buckets/backups/
}

# Changes the endpoint in the commands of a document. The argument is where the members find the certificate.
with_own_s3() {
    sed -E "s|^( *)s3_endpoint: .*|\1s3_endpoint: 10.0.0.254\n\1s3_uri_style: path\n\1storage_ca_file: $1|"
}
