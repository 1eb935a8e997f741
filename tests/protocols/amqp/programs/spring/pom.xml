<?xml version="1.0" encoding="UTF-8"?>
<!-- Declares Spring AMQP for `mvn dependency:copy-dependencies`. javac compiles the only source file. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>mq9</groupId>
  <artifactId>spring</artifactId>
  <version>0</version>
  <properties>
    <maven.compiler.release>25</maven.compiler.release>
  </properties>
  <dependencies>
    <dependency>
      <groupId>org.springframework.amqp</groupId>
      <artifactId>spring-rabbit</artifactId>
      <version>4.2.1</version>
    </dependency>
  </dependencies>
</project>
