package postrider;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.Set;
import java.util.concurrent.locks.ReadWriteLock;
import java.util.concurrent.locks.ReentrantReadWriteLock;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * Lends a connection to a handler, and takes it back from any thread that the handler leaves.
 *
 * <p>If such a thread's statement failed just before the commit, PostgreSQL would roll back, and
 * its driver would report success. After a rollback, the statement could commit alone.
 */
final class Loan implements AutoCloseable {
  // A handler may cast a driver's own object to its class, which a proxy would not allow.
  private static final Pattern DRIVERS =
      Pattern.compile("(org\\.(postgresql|mariadb|sqlite)|com\\.(mysql|microsoft))\\..*");
  private static final Set<String> HARMLESS =
      Set.of("cancel", "close", "isClosed", "equals", "hashCode", "toString");

  private final Thread owner = Thread.currentThread();
  private final ReadWriteLock lock = new ReentrantReadWriteLock();
  private boolean hasEnded;

  Connection lend(Connection tx) {
    return (Connection) guard(tx);
  }

  /** Waits for the statements that are under way, and refuses later ones. */
  @Override
  public void close() {
    lock.writeLock().lock();
    hasEnded = true;
    lock.writeLock().unlock();
  }

  private Object guard(Object target) {
    Class<?> own = target.getClass();
    if (!Proxy.isProxyClass(own) && DRIVERS.matcher(own.getName()).matches()) {
      return target;
    }
    var interfaces = Stream.<Class<?>>iterate(own, one -> one != null, Class::getSuperclass)
        .flatMap(one -> Arrays.stream(one.getInterfaces()))
        .filter(one -> Modifier.isPublic(one.getModifiers())).distinct().toArray(Class<?>[]::new);
    try {
      Object guarded = Proxy.newProxyInstance(own.getClassLoader(), interfaces,
          (proxy, method, values) -> method.getName().equals("equals") && values[0] == proxy
              ? Boolean.TRUE : call(target, method, values));
      return guarded instanceof Connection || guarded instanceof Statement ? guarded : target;
    } catch (IllegalArgumentException | Error refused) {
      // A native image has only the proxies that its build has declared.
      return target;
    }
  }

  private Object call(Object target, Method method, Object[] values) throws Throwable {
    // The handler's own thread cannot race the inbox, and its callbacks may run before the commit.
    boolean isWatched = Thread.currentThread() != owner && !HARMLESS.contains(method.getName());
    if (isWatched) {
      lock.readLock().lock();
    }
    try {
      if (isWatched && hasEnded) {
        throw new SQLException(
            "the handler has ended, and its transaction with it; wait for its threads inside it");
      }
      Object result = method.invoke(target, values);
      return Statement.class.isAssignableFrom(method.getReturnType()) ? guard(result) : result;
    } catch (InvocationTargetException error) {
      throw error.getCause();
    } finally {
      if (isWatched) {
        lock.readLock().unlock();
      }
    }
  }
}
