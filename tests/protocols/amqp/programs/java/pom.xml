<?xml version="1.0" encoding="UTF-8"?>
<!-- Declares the Java client of RabbitMQ for `mvn dependency:copy-dependencies`. javac compiles the only source file. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>mq9</groupId>
  <artifactId>amqp</artifactId>
  <version>0</version>
  <properties>
    <maven.compiler.release>25</maven.compiler.release>
  </properties>
  <dependencies>
    <dependency>
      <groupId>com.rabbitmq</groupId>
      <artifactId>amqp-client</artifactId>
      <version>5.39.0</version>
    </dependency>
  </dependencies>
</project>
