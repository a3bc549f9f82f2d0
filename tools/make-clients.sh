#!/bin/sh
# Install Kafka, ElasticMQ and the clients of other languages into the folder $1, and build the test programs in
# tests/kafka/clients and tests/gateway/sqs_clients. A language without a toolchain is skipped, and so are its tests.
# With the second argument "elasticmq", it fetches only that. With "keycloak", it fetches only Keycloak, for the campaign.
# Builds that are up to date are kept.
set -u

folder=$(mkdir -p "$1" && cd "$1" && pwd) || exit 1
sources=$(cd "$(dirname "$0")/../tests/kafka/clients" && pwd) || exit 1
failed=0
# Maven ends before the optimizing compiler of the JVM pays off.
export MAVEN_OPTS="-XX:TieredStopAtLevel=1 ${MAVEN_OPTS:-}"

# stale LANGUAGE: succeeds if its build is missing or older than a source file.
stale() {
    [ ! -e "$folder/$1/.ready" ] || [ -n "$(find "$sources/$1" -newer "$folder/$1/.ready" | head -n 1)" ]
}

has() {
    for tool in "$@"; do
        command -v "$tool" >/dev/null 2>&1 || return 1
    done
}

make_node() {
    cp "$sources"/node/* "$folder/node/" &&
        npm install --prefix "$folder/node" --no-package-lock --no-audit --no-fund --ignore-scripts --loglevel=error
}

# libraries NAME: check the versions of Java and Maven, and fetch the libraries in its pom.xml.
libraries() {
    rm -rf "${folder:?}/$1/lib" "$folder/$1/classes" &&
        mvn --batch-mode --quiet --file "$sources/$1/pom.xml" enforcer:enforce dependency:copy-dependencies \
            -DoutputDirectory="$folder/$1/lib"
}

# with_maven NAME: fetch its libraries, and compile its sources.
with_maven() {
    libraries "$1" && javac --release 25 -d "$folder/$1/classes" -classpath "$folder/$1/lib/*" "$sources/$1"/*.java
}

make_java() {
    with_maven java
}

make_streams() {
    with_maven streams
}

make_elasticmq() {
    libraries elasticmq
}

# Inlining, debug information and garbage collection take much of the compiler's time.
make_go() {
    (cd "$sources/go" && GOGC=400 go build -gcflags='all=-l -dwarf=false' -ldflags=-w -o "$folder/go/client" .)
}

# offer LANGUAGE TOOL...: build it if it is stale and its tools are installed.
offer() {
    language=$1
    shift
    stale "$language" || return 0
    if ! has "$@"; then
        printf '%s: left out, it needs %s\n' "$language" "$*"
        return 0
    fi
    mkdir -p "$folder/$language"
    rm -f "$folder/$language/.ready"
    if "make_$language"; then
        touch "$folder/$language/.ready"
        printf '%s: ready\n' "$language"
    else
        printf '%s: failed\n' "$language" >&2
        failed=1
    fi
}

offer_languages() {
    offer node node npm
    offer java java javac mvn
    offer go go
}

fetch_kafka() (
    cd "$sources/../../.." && "${PYTHON:-python3}" - "$folder" <<'END'
import sys
from pathlib import Path
from benchmarks.brokers.packages import Packages
Packages(Path(sys.argv[1])).install(["kafka"])
END
)

fetch_keycloak() {
    version=26.7.3
    [ ! -e "$folder/keycloak/.ready" ] || return 0
    mkdir -p "$folder/keycloak" &&
        mvn --batch-mode --quiet dependency:copy -DoutputDirectory="$folder" \
            -Dartifact="org.keycloak:keycloak-quarkus-dist:$version:tar.gz" &&
        tar -xzf "$folder/keycloak-quarkus-dist-$version.tar.gz" -C "$folder/keycloak" --strip-components=1 &&
        rm "$folder/keycloak-quarkus-dist-$version.tar.gz" &&
        touch "$folder/keycloak/.ready"
}

if [ "${2:-}" = keycloak ]; then
    fetch_keycloak
    exit
fi
if [ "${2:-}" != elasticmq ]; then
    offer_languages
    offer streams java javac mvn
    fetch_kafka || failed=1
fi
folder=$folder/sqs
sources=$sources/../../gateway/sqs_clients
offer elasticmq java mvn
[ "${2:-}" = elasticmq ] || offer_languages
exit "$failed"
