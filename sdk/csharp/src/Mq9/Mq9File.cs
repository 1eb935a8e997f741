using System.Text.Json;
using System.Text.Json.Serialization;
using Mq9.Objects;

namespace Mq9;

/// <summary>A file anywhere in the input or result of a task: <c>record Ticket(string Subject, Mq9File Photo)</c>.</summary>
/// <remarks>
/// A received file stays in the broker as long as its task. Put it into another input or result to pass it on without a download.
/// </remarks>
[JsonConverter(typeof(Converter))]
public sealed record Mq9File
{
    private readonly Func<Stream> _open;

    /// <summary>A local file with its name. The client reads it when it sends the value.</summary>
    public Mq9File(string path) =>
        (_open, Name) = (() => File.OpenRead(path), Path.GetFileName(path));

    /// <summary>A file with this content.</summary>
    public Mq9File(byte[] content) =>
        (_open, Size) = (() => new MemoryStream(content, writable: false), content.Length);

    /// <summary>A stream from its current position. It can be sent once, and the client then disposes it.</summary>
    public Mq9File(Stream content) => _open = () => content;

    internal Mq9File(Mq9Client client, Reference reference)
    {
        (_open, Reference) = (() => new Download(client, reference), reference);
        (Name, MediaType, Size) = (reference.Name ?? "", reference.MediaType ?? "", reference.Size);
    }

    /// <summary>The name, or an empty text. The sender has chosen it, so do not use it as a path.</summary>
    public string Name { get; init; } = "";

    /// <summary>The media type, for example <c>application/pdf</c>, or an empty text.</summary>
    public string MediaType { get; init; } = "";

    /// <summary>The size in bytes; null for a local path or stream.</summary>
    public long? Size { get; }

    /// <summary>The reference to the stored object, or null for a local file.</summary>
    internal Reference? Reference { get; }

    /// <summary>The content as a stream. <see cref="Message.Open"/> describes its errors.</summary>
    public Stream Open() => _open();

    /// <summary>The whole content. Of a received file, this loads up to 256 MiB.</summary>
    public async Task<byte[]> ReadAsync(CancellationToken cancellationToken = default)
    {
        Download.CheckSize(Reference, "Open() or SaveAsync(path)");
        using var content = Open();
        var copy = new MemoryStream();
        await content.CopyToAsync(copy, cancellationToken).ConfigureAwait(false);
        return copy.ToArray();
    }

    /// <inheritdoc cref="Message.SaveAsync"/>
    public async Task SaveAsync(string path, CancellationToken cancellationToken = default)
    {
        using var content = Open();
        await Download.SaveAsync(content, path, cancellationToken).ConfigureAwait(false);
    }

    /// <summary>Works only inside the calls of the client. It is public for generated contexts.</summary>
    public sealed class Converter : JsonConverter<Mq9File>
    {
        /// <inheritdoc/>
        public override Mq9File Read(
            ref Utf8JsonReader reader,
            Type typeToConvert,
            JsonSerializerOptions options
        ) =>
            FileFields.Current?.Find(JsonElement.ParseValue(ref reader))
            ?? throw new JsonException("The value is no file.");

        /// <inheritdoc/>
        public override void Write(
            Utf8JsonWriter writer,
            Mq9File value,
            JsonSerializerOptions options
        ) =>
            writer.WriteRawValue(
                FileFields.Current?.Add(value)
                    ?? throw new JsonException(
                        "only the input and result of a task can contain a file"
                    )
            );
    }
}
