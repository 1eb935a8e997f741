using System.Diagnostics;

namespace Mq9.Traces;

/// <summary>The W3C trace context in the headers of messages. It needs no listener.</summary>
internal static class TraceHeaders
{
    private const string Parent = "traceparent";
    private const string State = "tracestate";
    private const int StateCharsMax = 512; // the standard lets a system drop a longer one

    /// <summary>The context that a message continues if the caller sends it now.</summary>
    /// <remarks>
    /// A header of the program wins. Then comes the current span, but only if the program listens
    /// to this client: ASP.NET Core starts unsampled activities in programs without any tracing,
    /// and their context would switch off the sampling of the recipients. Last comes the context of
    /// the message whose function runs, so that a worker without tracing does not cut a trace.
    /// </remarks>
    public static ActivityContext? ForNewMessage(IReadOnlyDictionary<string, string>? headers)
    {
        if (headers is not null && Find(headers, Parent) is not null)
        {
            return Read(headers);
        }
        if (Spans.IsEnabled && Activity.Current is { IdFormat: ActivityIdFormat.W3C } current)
        {
            return current.Context;
        }
        return RunningTask.Current?.Link.TraceContext;
    }

    /// <summary>
    /// Returns the trace context in the headers, or null if they have no valid one.
    /// </summary>
    public static ActivityContext? Read(IReadOnlyDictionary<string, string> headers) =>
        Find(headers, Parent) is { } parent
        && ActivityContext.TryParse(parent, Find(headers, State), isRemote: true, out var context)
            ? context
            : null;

    public static void Write(ActivityContext context, Dictionary<string, string> headers)
    {
        headers[Parent] = $"00-{context.TraceId}-{context.SpanId}-{(byte)context.TraceFlags:x2}";
        if (
            context.TraceState is { Length: > 0 and <= StateCharsMax } state
            && !state.AsSpan().ContainsAnyExceptInRange(' ', '~')
        )
        {
            headers[State] = state;
        }
    }

    /// <summary>The dictionary of a program can be case sensitive, and headers are not.</summary>
    private static string? Find(IReadOnlyDictionary<string, string> headers, string name)
    {
        if (headers.Count == 0)
        {
            return null;
        }
        foreach (var (key, value) in headers)
        {
            if (key.Equals(name, StringComparison.OrdinalIgnoreCase))
            {
                return value;
            }
        }
        return null;
    }
}
