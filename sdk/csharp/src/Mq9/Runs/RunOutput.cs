using System.Runtime.InteropServices;
using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Sealing;

namespace Mq9.Runs;

/// <summary>Collects parts, which also belong to the outer source. The lock of the output protects it.</summary>
internal sealed class OutputSource(OutputSource? outer)
{
    public OutputSource? Outer => outer;

    public List<(JsonElement Json, OutputSource Source)> Parts { get; } = [];

    public bool IsVoid
    {
        get => field || outer is { IsVoid: true };
        set;
    }
}

/// <summary>The live output of one run, and where each part comes from: a try of a step, or the output of a subtask.</summary>
/// <remarks>
/// If such a source fails, its parts are void. The broker can only make all parts void, so the run then sends the others again.
/// Any thread can use this class.
/// </remarks>
internal sealed class RunOutput(TaskLink link)
{
    private const int KeptPartsMax = 65_536; // the broker joins no more than these

    private readonly Queue<(JsonElement Json, OutputSource? Source)> _kept = []; // the newest parts; also the lock
    private int _keptBytes;

    /// <summary>Flush it before the attempt ends, because the broker rejects later parts.</summary>
    public PartSender Sender { get; } = new(link);

    /// <summary>Sends a part. Throws PAYLOAD_TOO_LARGE.</summary>
    public void Add(JsonElement json, OutputSource? source)
    {
        lock (_kept)
        {
            if (source is { IsVoid: true }) // a try can continue after its time limit
            {
                return;
            }
            Sender.Add(AsSent(json));
            for (var each = source; each is not null; each = each.Outer)
            {
                each.Parts.Add((json, source!));
            }
            _kept.Enqueue((json, source));
            _keptBytes += SizeOf(json);
            while (_keptBytes > PartSender.UnsentBytesMax || _kept.Count > KeptPartsMax)
            {
                _keptBytes -= SizeOf(_kept.Dequeue().Json);
            }
        }
    }

    /// <summary>Readers get a restart, and then the parts of all other sources.</summary>
    public void Withdraw(OutputSource source)
    {
        lock (_kept)
        {
            source.IsVoid = true;
            if (source.Parts.Count == 0)
            {
                return;
            }
            source.Parts.Clear();
            Sender.Restart();
            foreach (var (json, _) in _kept.Where(part => part.Source is not { IsVoid: true }))
            {
                Sender.Add(AsSent(json));
            }
        }
    }

    /// <summary>Returns the parts of a source that are not void.</summary>
    public JsonElement[] PartsOf(OutputSource source)
    {
        lock (_kept)
        {
            return [.. source.Parts.Where(part => !part.Source.IsVoid).Select(part => part.Json)];
        }
    }

    private static int SizeOf(JsonElement json) => JsonMarshal.GetRawUtf8Value(json).Length;

    private JsonNode AsSent(JsonElement json) =>
        link.IsSealed
            ? link.SealForCaller(link.HeadOf("part", Head.NewId()), Wire.Raw(json))
            : Wire.Raw(json);
}
