package mq9;

import java.lang.ref.Reference;
import java.lang.ref.ReferenceQueue;
import java.lang.ref.WeakReference;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Values that belong to public records, and are not components of them: another component would
 * break the record patterns of programs. A value stays as long as its record. A WeakHashMap does
 * not fit, because equal records can have different values.
 */
final class AddedFields<R extends Record, V> {
    private static final class Key extends WeakReference<Object> {
        private final int hash;

        Key(Object owner, ReferenceQueue<Object> queue) {
            super(owner, queue);
            hash = System.identityHashCode(owner);
        }

        @Override
        public int hashCode() {
            return hash;
        }

        @Override
        public boolean equals(Object other) {
            Object owner = get();
            return this == other
                    || owner != null && other instanceof Key key && key.refersTo(owner);
        }
    }

    private final ReferenceQueue<Object> collected = new ReferenceQueue<>();
    private final Map<Key, V> values = new ConcurrentHashMap<>();
    private final V preset;

    /** A record without a value has {@code preset}, which can be null. */
    AddedFields(V preset) {
        this.preset = preset;
    }

    /** Returns the record. */
    R attach(R owner, V value) {
        if (value != null && !value.equals(preset)) {
            for (Reference<?> key = collected.poll(); key != null; key = collected.poll()) {
                values.remove(key);
            }
            values.put(new Key(owner, collected), value);
        }
        return owner;
    }

    V of(R owner) {
        try {
            return values.getOrDefault(new Key(owner, null), preset);
        } finally {
            Reference.reachabilityFence(
                    owner); // otherwise the record could be collected during the search
        }
    }
}
