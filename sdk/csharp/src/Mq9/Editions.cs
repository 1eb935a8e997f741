using Mq9.Nats;

namespace Mq9;

/// <summary>
/// MQ9_EDITION switches off the rules of later releases. The table of all rules is mq9/common/config/editions.py.
/// Here, each rule is the minor version of the first edition that has it.
/// </summary>
internal static class Editions
{
    public const int NamedRetries = 9;
    public const int KeyWaits = 9;

    /// <summary>The minor version of this process's edition. Throws if it is unknown.</summary>
    public static int Current()
    {
        var given = Variables.Get("MQ9_EDITION") ?? "";
        return given.Trim() switch
        {
            "0.7" or "0.7.0" => 7,
            "0.8" or "0.8.0" => 8,
            "0.9" or "0.9.0" or "" => 9, // The default never changes.
            _ => throw Errors.InvalidRequest($"MQ9_EDITION must be 0.7, 0.8 or 0.9, not {given}"),
        };
    }

    /// <summary>Whether a rule applies to this process.</summary>
    public static bool Has(int rule) => Current() >= rule;
}
