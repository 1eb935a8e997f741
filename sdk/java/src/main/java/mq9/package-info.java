/**
 * The client for mq9, a durable mailbox broker for AI agents. {@link mq9.Mq9#connect()} returns a
 * client.
 */
package mq9;
