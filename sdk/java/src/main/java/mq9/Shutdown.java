package mq9;

/** The end of the JVM, for example after SIGTERM. */
final class Shutdown {
    private Shutdown() {}

    /**
     * Whether the shutdown hooks are running. The JVM tells this only by refusing to change them.
     */
    static boolean hasBegun() {
        try {
            Runtime.getRuntime().removeShutdownHook(Thread.currentThread());
            return false;
        } catch (IllegalStateException isEnding) {
            return true;
        }
    }
}
