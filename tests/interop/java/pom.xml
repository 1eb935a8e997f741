<?xml version="1.0" encoding="UTF-8"?>
<!-- Declares the official Java client for `mvn dependency:copy-dependencies`. javac compiles the only source file. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>mq9</groupId>
  <artifactId>interop</artifactId>
  <version>0</version>
  <properties>
    <maven.compiler.release>25</maven.compiler.release>
  </properties>
  <dependencies>
    <dependency>
      <groupId>io.nats</groupId>
      <artifactId>jnats</artifactId>
      <version>2.26.4</version>
    </dependency>
  </dependencies>
</project>
