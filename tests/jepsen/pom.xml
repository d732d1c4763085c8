<?xml version="1.0" encoding="UTF-8"?>
<!-- Jepsen as it is published, for Maven to fetch from wherever it is set up to: see jars.py. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>raftlog.tests</groupId>
  <artifactId>jepsen</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <repositories>
    <!-- Named first, so that Clojars is asked only for what is not here. -->
    <repository>
      <id>central</id>
      <url>https://repo.maven.apache.org/maven2</url>
    </repository>
    <repository>
      <id>clojars</id>
      <url>https://repo.clojars.org/</url>
    </repository>
  </repositories>
  <dependencies>
    <!-- Jepsen's client for Kafka's protocol. It brings Jepsen 0.3.7, Elle, and Java's Kafka client 3.8.0. -->
    <dependency>
      <groupId>io.jepsen</groupId>
      <artifactId>redpanda</artifactId>
      <version>0.1.3</version>
    </dependency>
  </dependencies>
</project>
