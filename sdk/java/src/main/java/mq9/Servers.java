package mq9;

import io.nats.client.impl.NatsServerPool;
import io.nats.client.impl.ServerPoolEntry;
import io.nats.client.support.NatsUri;
import java.net.URISyntaxException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicReference;

/** The servers of jnats. While the connection moves, its next broker is the first one that jnats tries. */
final class Servers extends NatsServerPool {
    /** Null again when jnats has tried it. */
    final AtomicReference<NatsUri> target = new AtomicReference<>();

    private final NatsUri only;

    Servers() {
        this(null);
    }

    /** For one connection to this server, with options that name other ones. */
    Servers(NatsUri only) {
        this.only = only;
    }

    @Override
    public void initialize(io.nats.client.Options settings) {
        super.initialize(settings);
        if (only != null) {
            entryList = new ArrayList<>(List.of(new ServerPoolEntry(only, false)));
        }
    }

    /** The server with this host and port; null if neither the program nor a server has named it. */
    NatsUri find(String address) {
        listLock.lock();
        try {
            NatsUri wanted = new NatsUri(address);
            for (ServerPoolEntry entry : entryList) {
                if (entry.nuri.equivalent(wanted)) {
                    return entry.nuri;
                }
            }
            return null;
        } catch (URISyntaxException invalid) {
            return null;
        } finally {
            listLock.unlock();
        }
    }

    @Override
    public NatsUri nextServer() {
        NatsUri next = target.getAndSet(null);
        return next == null ? super.nextServer() : next;
    }
}
