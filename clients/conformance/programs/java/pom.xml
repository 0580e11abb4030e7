<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>com.example</groupId>
  <artifactId>conformance</artifactId>
  <version>0</version>

  <dependencies>
    <dependency><groupId>io.meridian</groupId><artifactId>meridian-client</artifactId><version>0.5.0</version></dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin><artifactId>maven-dependency-plugin</artifactId><version>3.8.1</version></plugin>
      <plugin>
        <groupId>com.diffplug.spotless</groupId>
        <artifactId>spotless-maven-plugin</artifactId>
        <version>3.11.0</version>
        <configuration><java><palantirJavaFormat/></java></configuration>
      </plugin>
    </plugins>
  </build>
</project>
