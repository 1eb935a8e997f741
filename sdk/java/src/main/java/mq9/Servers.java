package mq9;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;

/**
 * The addresses that the client may dial: those of the program and, unless this would leave its
 * path, the announced ones.
 */
final class Servers {
    private final List<Server> configured;
    private final AnnouncedServers policy;
    private Server.Origin origin;
    private String lastUsed = "";
    private List<Server> announced = List.of();
    private CompletableFuture<Boolean> follows =
            CompletableFuture.completedFuture(false); // can wait for name resolution

    Servers(List<Server> configured, AnnouncedServers policy) {
        this.configured = configured;
        this.policy = policy;
    }

    synchronized List<Server> configured() {
        return inOrder(configured);
    }

    /** Returns the announced servers, or none if the client must not use them. */
    synchronized CompletableFuture<List<Server>> announced() {
        List<Server> servers = inOrder(announced);
        return follows.thenApply(isAllowed -> isAllowed ? servers : List.of());
    }

    /** Random, to spread the clients. The server that was just lost is the last one. */
    private List<Server> inOrder(List<Server> group) {
        List<Server> servers = new ArrayList<>(group);
        Collections.shuffle(servers);
        servers.sort(Comparator.comparing(server -> server.address().equals(lastUsed)));
        return servers;
    }

    /** The client uses this link from now on. */
    synchronized void onLogin(Link link) {
        lastUsed = link.server.address();
        if (link.server.origin() == null) {
            origin =
                    new Server.Origin(link.server.url(), link.info().text("cluster"), link.isTls());
            announced = List.of();
            follows =
                    CompletableFuture.completedFuture(
                            policy == AnnouncedServers.AUTO
                                    ? link.isUnrelayed()
                                    : policy == AnnouncedServers.FOLLOW);
        }
        onInfo(link);
    }

    /** The link in use has a new INFO. */
    synchronized void onInfo(Link link) {
        if (!(link.info().map().get("connect_urls") instanceof List<?> addresses)) {
            return;
        }
        List<Server> servers =
                addresses.stream()
                        .map(address -> origin.at(String.valueOf(address)))
                        .filter(Objects::nonNull)
                        .toList();
        announced = servers;
        if (policy == AnnouncedServers.AUTO && link.server.origin() == null) {
            follows =
                    follows.thenApplyAsync(
                            isDirect -> isDirect || isAmong(servers, link), Connection.EXECUTOR);
        }
    }

    private static boolean isAmong(List<Server> servers, Link link) {
        List<String> hosts =
                servers.stream()
                        .filter(server -> server.port() == link.server.port())
                        .map(Server::host)
                        .toList();
        return hosts.contains(link.server.host())
                || hosts.stream().anyMatch(host -> resolvesTo(host, link.ip));
    }

    static boolean resolvesTo(String host, InetAddress ip) {
        try {
            return !host.isEmpty() && List.of(InetAddress.getAllByName(host)).contains(ip);
        } catch (UnknownHostException unknown) {
            return false;
        }
    }
}
