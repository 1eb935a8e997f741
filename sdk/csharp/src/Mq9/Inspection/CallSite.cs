using System.Diagnostics;

namespace Mq9.Inspection;

/// <summary>
/// Where the program makes a call. Only the text of a pause or a warning uses it.
/// </summary>
internal static class CallSite
{
    /// <summary>The file and the line. Null if the program has no symbols.</summary>
    public static string? OfCaller()
    {
        var own = typeof(CallSite).Assembly.FullName;
        var frame = Array.Find(
            new StackTrace(fNeedFileInfo: true).GetFrames(),
            each =>
                each.GetFileName() is not null
                && DiagnosticMethodInfo.Create(each)?.DeclaringAssemblyName != own
        );
        return frame is null
            ? null
            : $"{Path.GetFileName(frame.GetFileName())}:{frame.GetFileLineNumber()}";
    }
}
