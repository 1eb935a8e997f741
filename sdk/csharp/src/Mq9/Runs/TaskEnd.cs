using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Objects;

namespace Mq9.Runs;

/// <summary>Tells the broker that a task has its result, or has failed for good.</summary>
internal sealed class TaskEnd(TaskLink link)
{
    private CancellationToken Stopping => link.Stopping;

    /// <summary>Reports the result. Returns false if the message still needs an ordinary acknowledgement.</summary>
    public async Task<bool> CompleteAsync(object? result, Outgoing[] messages)
    {
        var sends = await link.EncodeAsync(messages).ConfigureAwait(false);
        if (link.HasTask)
        {
            await StoreResultAsync(result, sends).ConfigureAwait(false);
        }
        else if (sends.Length > 0)
        {
            await AcknowledgeAsync(new(), sends).ConfigureAwait(false);
        }
        return link.HasTask || sends.Length > 0;
    }

    /// <summary>Reports that another attempt would fail too.</summary>
    public async Task FailAsync(TaskFailedException failure, string? traceback)
    {
        var (reason, isSealed) = (Wire.Reason(failure.Reason), link.IsSealed);
        try
        {
            var shown = isSealed ? nameof(TaskFailedException) : reason;
            var secret = isSealed ? reason ?? "" : null;
            await EndAsync(failure.State, shown, !failure.IsDeliberate, secret, traceback)
                .ConfigureAwait(false);
        }
        catch (ForbiddenException refusal) when (refusal.Code == "POLICY_VIOLATION")
        {
            await EndAsync(failure.State, refusal.Text, isRaised: false, null, null)
                .ConfigureAwait(false);
        }
    }

    /// <summary>Completes the task. A file, and a value that is too large for a request, are sent by reference.</summary>
    private async Task StoreResultAsync(object? result, JsonObject[] sends)
    {
        var isSealed = link.IsSealed;
        string? listed = null;
        if (result is ResultFile or Mq9File { Reference: null })
        {
            using var content = (result as ResultFile)?.Open() ?? ((Mq9File)result).Open();
            await UploadAsync(default, content, "bytes").ConfigureAwait(false);
            return;
        }
        var files = new FileFields();
        var json = files.Collect(() => link.Client.Values.ToJson(result, "result"));
        if (!files.IsEmpty)
        {
            (var stored, listed) = await files
                .StoreAsync($"{json}", () => link.NewUpload(isSealed), Stopping)
                .ConfigureAwait(false);
            json = JsonElement.Parse(stored, Values.Reading);
        }
        try
        {
            await link.UpdateAsync(BodyWith(Wire.Raw(json)), Stopping, files: listed)
                .ConfigureAwait(false);
        }
        catch (RequestException failure) when (failure.Code == "PAYLOAD_TOO_LARGE")
        {
            var (content, type) = Values.ContentOf(Values.FromJson(json));
            await UploadAsync(content, Stream.Null, type).ConfigureAwait(false);
        }

        async Task UploadAsync(ReadOnlyMemory<byte> start, Stream rest, string type)
        {
            var upload = link.NewUpload(isSealed);
            var reference = await upload
                .StoreAsync(start, rest, Stopping)
                .ConfigureAwait(false) with
            {
                Type = type,
            };
            await link.UpdateAsync(BodyWith(reference.ToJson()), Stopping, reference, listed)
                .ConfigureAwait(false);
        }

        JsonObject BodyWith(JsonNode value) =>
            new()
            {
                ["state"] = "completed",
                ["result"] = value,
                ["sends"] = Wire.List(sends.Select(item => item.DeepClone())),
            };
    }

    /// <summary>Ends the task or the message without a result. The caller of a sealed task also gets the secret reason.</summary>
    private Task EndAsync(
        TaskState state,
        string? reason,
        bool isRaised,
        string? secretReason,
        string? traceback
    ) =>
        link.HasTask
            ? link.UpdateAsync(
                new()
                {
                    ["state"] = Words.Of(state),
                    ["reason"] = reason,
                    ["raised"] = isRaised,
                    ["result"] = secretReason,
                    ["traceback"] = traceback,
                },
                Stopping
            )
            : AcknowledgeAsync(new() { Outcome = Outcome.Dead, Reason = reason }, []);

    private Task<bool> AcknowledgeAsync(AckOptions options, JsonObject[] sends) =>
        link.RepeatAsync(
            async lease =>
            {
                var ack = new Acknowledgement(
                    lease.MailAddress,
                    lease.GroupName,
                    [link.Current.MsgId],
                    options with
                    {
                        Fence = lease.Fence,
                    },
                    sends
                );
                await link.Client.AckAsync(ack, Stopping).ConfigureAwait(false);
                return true;
            },
            Stopping
        );
}
