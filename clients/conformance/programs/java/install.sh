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
cp "$root/benches/clients/Gets.java" user/src/main/java
program_of_page java java >user/src/main/java/Shop.java
maven --file user spotless:check dependency:build-classpath -Dmdep.outputFile="$PWD/classpath"
libraries=$(cat classpath)
javac -J-XX:TieredStopAtLevel=1 -encoding UTF-8 -Xlint:all,-classfile -Werror -cp "$libraries" -d classes user/src/main/java/*.java

calls=source/clients/java/src/main/java/io/meridian/client/internal/Calls.java
planted "$calls" 's/request.apply(number)/request.apply(WriteSession.getDefaultInstance())/' >Calls.java
javac -J-XX:TieredStopAtLevel=1 -cp "$libraries" -d classes-planted Calls.java

java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx384m -cp)
"${java[@]}" "classes:$libraries" PublicInterface source/clients/java/target/classes >interface.txt
command_of program "${java[@]}" "$PWD/classes:$libraries" Program
command_of planted "${java[@]}" "$PWD/classes-planted:$PWD/classes:$libraries" Program
command_of page "${java[@]}" "$PWD/classes:$libraries" Shop
command_of gets java -cp "$PWD/classes:$libraries" Gets
command_of native "${java[@]}" "$PWD/classes:$libraries" Native
