using System.Text.RegularExpressions;

namespace Mq9;

/// <summary>The parts of the id of a task or a task group.</summary>
/// <param name="Address">That of its mailbox.</param>
/// <param name="Name">Its id in the mailbox.</param>
/// <param name="KeyId">If it is sealed: the key of the agent.</param>
/// <param name="SealedId">If it is sealed: the id of the envelope.</param>
internal sealed partial record TaskId(string Address, string Name, string? KeyId, string SealedId)
{
    /// <summary>Throws INVALID_REQUEST, with the expected form in its text.</summary>
    public static TaskId Parse(string id, string form) =>
        Form().Match(id)
            is { Success: true, Groups: [_, var address, var name, var keyId, var sealedId] }
            ? new(address.Value, name.Value, Wire.Optional(keyId.Value), sealedId.Value)
            : throw Errors.InvalidRequest($"\"{Log.HideTokens(id)}\" is not the id of {form}");

    [GeneratedRegex(@"^(.+)/([^./]+)(?:\.([0-9a-f]{16})\.([0-9a-f]{32}))?\z")]
    private static partial Regex Form();
}
