using System.Text;
using System.Text.Json;
using System.Text.Json.Nodes;

namespace Mq9.Objects;

/// <summary>The files inside one value. In JSON, each one is a reference, and a header lists them for the broker.</summary>
internal sealed class FileFields
{
    public const string Header = "mq9-files";

    private const int FilesMax = 32; // the limit of the broker

    private readonly OrderedDictionary<Mq9File, string> _marks = []; // JSON that stands for each file until it is stored
    private readonly Dictionary<string, string> _references = []; // JSON, by their marks

    /// <summary>The serializer gives a converter no context, so it finds its files here.</summary>
    [field: ThreadStatic]
    public static FileFields? Current { get; private set; }

    public bool IsEmpty => _marks.Count == 0;

    /// <summary>The end of an address that names its cluster, or an empty text.</summary>
    public static string ClusterOf(string address) =>
        address.Split('@', 2) is [_, var rest] ? "@" + rest.Split(['~', '/'], 2)[0] : "";

    /// <summary>A reference in a result, which its agent has written for its own cluster.</summary>
    public static Reference InCluster(Reference reference, string cluster) =>
        reference.Mailbox.Contains('@')
            ? reference
            : reference with
            {
                Mailbox = reference.Mailbox + cluster,
            };

    /// <summary>A decoded value in which each reference is a JsonValue with a file.</summary>
    public static object? Attach(Mq9Client client, object? value, string cluster = "")
    {
        return value is JsonElement whole ? NodeOf(whole) : value;

        JsonNode? NodeOf(JsonElement json) =>
            json.ValueKind switch
            {
                _ when Reference.Is(json) => JsonValue.Create(
                    new Mq9File(client, InCluster(Reference.From(json), cluster)),
                    PlainJson.Default.Mq9File
                ),
                JsonValueKind.Object => new JsonObject(
                    json.EnumerateObject()
                        .GroupBy(each => each.Name)
                        .Select(same => KeyValuePair.Create(same.Key, NodeOf(same.Last().Value)))
                ),
                JsonValueKind.Array => new JsonArray([.. json.EnumerateArray().Select(NodeOf)]),
                _ => JsonValue.Create(json),
            };
    }

    /// <summary>Runs a conversion in which files are permitted.</summary>
    public T Collect<T>(Func<T> convert)
    {
        (var outer, Current) = (Current, this);
        try
        {
            return convert();
        }
        finally
        {
            Current = outer;
        }
    }

    public string Add(Mq9File file)
    {
        _marks.TryAdd(file, $"{{\"$file\":\"{ReplyTokens.Next()}\"}}");
        return _marks[file];
    }

    public Mq9File? Find(JsonElement mark) =>
        _marks.FirstOrDefault(each => each.Value == mark.GetRawText()).Key;

    /// <summary>Uploads the collected files if necessary. Returns the JSON with their references, and the header.</summary>
    public async Task<(byte[] Json, string Header)> StoreAsync(
        string json,
        Func<Upload> uploads,
        CancellationToken cancellation
    )
    {
        if (_marks.Count > FilesMax)
        {
            throw Errors.InvalidRequest(
                $"a value can contain up to {FilesMax} files, not {_marks.Count}"
            );
        }
        HashSet<string> entries = [];
        foreach (var (file, mark) in _marks)
        {
            var stored = await uploads().StoreAsync(file, cancellation).ConfigureAwait(false);
            var reference = stored with
            {
                Type = null,
                Name = file.Name,
                MediaType = file.MediaType,
            };
            entries.Add($"{reference.HeaderValue} {reference.Mailbox}");
            _references[mark] = reference.ToJson().ToJsonString();
        }
        return (Encoding.UTF8.GetBytes(WithReferences(json)), string.Join(',', entries));
    }

    /// <summary>Replaces the marks of the files that <see cref="StoreAsync"/> has stored.</summary>
    public string WithReferences(string json) =>
        _references.Aggregate(json, (text, each) => text.Replace(each.Key, each.Value));
}
