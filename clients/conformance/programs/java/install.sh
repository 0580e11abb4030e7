#!/usr/bin/env bash
# Checks the Java client, and installs it into the local repository of Maven.
# shellcheck source=clients/conformance/programs/install.sh
. "$(dirname "$0")/../install.sh"

# Maven and javac end before the second compiler of the JVM would pay.
export MAVEN_OPTS="-XX:TieredStopAtLevel=1 -XX:+UseSerialGC ${MAVEN_OPTS:-}"
maven() { mvn --batch-mode --quiet "$@"; }
copy_source clients/java proto/meridian
maven --file source/clients/java spotless:check install javadoc:javadoc

cp -R "$here" user
cp "$root/benches/clients/Rates.java" "$root"/examples/*/*.java user/src/main/java
# Each example of the page with a public type becomes a file with its name.
awk '/^```/ { if (name) printf "%s", text >("user/src/main/java/" name ".java"); name = text = ""; next }
  { text = text $0 "\n" }
  /^public (class|record) / { name = $3; sub(/[<(].*/, "", name) }' "$root/docs/use/java.md"
maven --file user validate spotless:check dependency:build-classpath compiler:compile jar:jar shade:shade \
  -Dmdep.outputFile="$PWD/classpath" -DcreateDependencyReducedPom=false
libraries=$(cat classpath)
classes=$PWD/user/target/classes:$libraries

calls=source/clients/java/src/main/java/io/meridian/client/internal/Calls.java
planted "$calls" 's/request.apply(number)/request.apply(WriteSession.getDefaultInstance())/' >Calls.java
javac -J-XX:TieredStopAtLevel=1 -cp "$libraries" -d classes-planted Calls.java

java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx384m)
echo '127.0.0.1 localhost my_node' >hosts
"${java[@]}" -cp "$classes" PublicInterface source/clients/java/target/classes >interface.txt
command_of program "${java[@]}" -cp "$classes" Program
command_of planted "${java[@]}" -cp "$PWD/classes-planted:$classes" Program
command_of page "${java[@]}" -cp "$PWD/user/target/conformance-0.jar" Shop
command_of leaderboard "${java[@]}" -cp "$classes" Leaderboard
command_of traced "${java[@]}" -cp "$classes" Traced
command_of rates java -cp "$classes" Rates
command_of native "${java[@]}" -Djdk.net.hosts.file="$PWD/hosts" -cp "$classes" Native
