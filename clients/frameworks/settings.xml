<!-- Keeps Maven from asking the other repositories that a dependency's POM names. -->
<settings>
  <mirrors>
    <mirror>
      <id>none</id>
      <mirrorOf>*,!central</mirrorOf>
      <url>file://${env.CACHE}/none</url>
    </mirror>
  </mirrors>
</settings>
