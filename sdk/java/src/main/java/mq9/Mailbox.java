package mq9;

import java.time.Duration;
import java.time.Instant;

/**
 * A created mailbox.
 *
 * @param address the complete address; who knows it can read the mailbox
 * @param sendAddress the address for other clients: of a private mailbox, the part that permits
 *     only sending
 * @param isNew whether this call has created it
 * @param ttl its lifetime, or zero
 * @param expiresAt its end, or null
 */
public record Mailbox(
        String address, String sendAddress, boolean isNew, Duration ttl, Instant expiresAt) {}
