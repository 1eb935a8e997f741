using System.Text.Json.Nodes;

namespace Mq9.Tests;

/// <summary>A program forgets the agents that have ended, unless it needs their tokens.</summary>
internal static class EndedAgents
{
    private const string Key = "the agent key";

    /// <summary>The agent key gives the token. A new name needs none.</summary>
    public static async Task CardOfAForgottenAgentAsync(Mq9Client client)
    {
        var zebra = await client.AgentAsync("Forgotten Zebra");
        await zebra.DisposeAsync();
        var card = new JsonObject { ["name"] = zebra.Name };
        await client.AgentRegisterAsync(card);
        for (var number = 0; client.OwnAgents.Has(zebra.Address); number++)
        {
            client.OwnAgents.Add($"other{number}", $"other{number}", null)();
        }
        await client.AgentReportAsync(new JsonObject { ["name"] = zebra.Name });
        await client.AgentUnregisterAsync(zebra.Address);
        await client.AgentRegisterAsync(new JsonObject { ["name"] = "New Zebra" });
        await client.AgentUnregisterAsync(name: "New Zebra");
    }

    public static void Run()
    {
        var agents = new OwnAgents(endedMax: 1);
        string[] names = ["twice", "secret", "secret.dead", "old", "old.dead", "new"];
        var release = Start("twice");
        Start("twice")();
        Start("secret", "another key")();
        Start("old")();
        var deadLetters = agents.Complete("old.dead");
        Start("new")();
        Expect("twice secret secret.dead new");
        if (!OwnAgents.DerivedAddresses(Key, "old.dead").Contains(deadLetters))
        {
            throw new InvalidOperationException($"the agent key does not give {deadLetters}");
        }

        agents.OnMailboxRemoved("secret.dead"); // The broker can create it again, with the same token.
        Expect("twice secret secret.dead new");
        agents.OnMailboxRemoved("secret");
        release();
        Expect("twice");

        Action Start(string name, string key = Key) =>
            agents.Add(name, $"{name}~{AgentNames.OwnerToken(key, name)}", Key);

        void Expect(string expected)
        {
            var known = string.Join(' ', names.Where(agents.Has));
            if (known != expected)
            {
                throw new InvalidOperationException($"expected {expected}, found {known}");
            }
        }
    }
}
