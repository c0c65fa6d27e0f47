package postrider;

import java.sql.SQLException;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.WeakHashMap;
import java.util.concurrent.Semaphore;
import javax.sql.DataSource;

/**
 * Leaves one connection of a pool to the application. Handlers that held every connection would
 * wait in vain as soon as they read through the pool.
 */
record Turns(int size, Semaphore free) {
  /** How HikariCP, DBCP, Tomcat, c3p0 or UCP, and PostgreSQL's driver tell their pool's size. */
  private static final List<String> SIZES = List.of(
      "getMaximumPoolSize", "getMaxTotal", "getMaxActive", "getMaxPoolSize", "getMaxConnections");
  /** HikariCP may show its default only once it has started. */
  private static final int HIKARI_SIZE = 10;
  private static final Map<Object, Turns> OF_POOL =
      Collections.synchronizedMap(new WeakHashMap<>());
  private static final ThreadLocal<Boolean> IS_HELD = new ThreadLocal<>();

  /** Begins and ends a transaction. */
  interface Turn<T> {
    T run() throws SQLException;
  }

  static <T> T take(DataSource source, Turn<T> turn) throws SQLException {
    Object pool = source;
    // Spring's proxies have this method.
    for (Object inner = pool; inner != null; inner = read(pool, "getTargetDataSource")) {
      pool = inner;
    }
    int size = measure(pool);
    // A call from within a handler would wait for that handler's turn.
    if (size <= 0 || IS_HELD.get() != null) {
      return turn.run();
    }
    Semaphore free = OF_POOL.compute(pool, (key, old) -> old != null && old.size == size
        ? old : new Turns(size, new Semaphore(Math.max(1, size - 1), true))).free;
    try {
      // A thread with a pending interrupt may still use a free connection, as the pools allow.
      if (free.hasQueuedThreads() || !free.tryAcquire()) {
        free.acquire();
      }
    } catch (InterruptedException stop) {
      Thread.currentThread().interrupt();
      throw new SQLException("interrupted while waiting for a connection", stop);
    }
    try {
      IS_HELD.set(true);
      return turn.run();
    } finally {
      IS_HELD.remove();
      free.release();
    }
  }

  /** Returns 0 or less if the pool shows no limit. */
  private static int measure(Object pool) {
    for (String getter : SIZES) {
      if (read(pool, getter) instanceof Integer size) {
        return size < 0 && getter.equals(SIZES.get(0)) ? HIKARI_SIZE : size;
      }
    }
    return 0;
  }

  private static Object read(Object bean, String getter) {
    try {
      return bean.getClass().getMethod(getter).invoke(bean);
    } catch (ReflectiveOperationException absent) {
      return null;
    }
  }
}
