<!-- The jars of ElasticMQ. `cargo xtask services install` fetches them with Maven. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>postrider</groupId>
  <artifactId>elasticmq-for-tests</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <dependencies>
    <dependency>
      <groupId>org.elasticmq</groupId>
      <artifactId>elasticmq-server_2.13</artifactId>
      <version>1.7.1</version>
    </dependency>
  </dependencies>
  <build>
    <defaultGoal>
      org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies
    </defaultGoal>
  </build>
</project>
